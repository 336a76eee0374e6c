"""Predicts the speed of a run before it starts, and finds a good layout for its participants: `tessera plan`.

The machines need not be at hand, so a plan rests on data sheets and counts. Each assumption is a constant beside the
code that uses it, with its source. Begin with `planner.py`. A plan is made in this order:

1. `machines/` describes the participants: their speed, memory and connection.
2. `fitting.py` and `traffic_settings.py` offer settings that need less memory or traffic, and `worth/` prices the loss
   that these cost.
3. `layouts/` finds the stages that fit, and who serves them. For memory, it uses the estimate that a participant checks
   when it starts, which includes the peak during a save.
4. `steps/` times a step of each layout: its microbatches, links, average, vote and update.
5. `run_plan.py` chooses among the layouts, and `text/` formats the result.

`offers.py` cuts a model for a club's machines, and `majorities/` for several labs. `trial/` trains a run's settings at
a small size, so that a plan can use measured prices.
"""

HOOK_MODULES = (
    "orchestrator.planning.doctor_hooks",
    "orchestrator.planning.driver_hooks",
    "orchestrator.planning.operate.hooks",
)
