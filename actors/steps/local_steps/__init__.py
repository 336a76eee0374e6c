"""Local steps, as in DiLoCo: replicas take several steps on their own, and then average how far they have moved.

Only a run with `averaging.interval` above 1 imports this folder, and `round_hooks.py` attaches it. The leader follows
a round in `progress.py`, plans its steps in `planner.py`, and ends it in `phase.py`. A replica takes its steps by the
rules of `inner_steps.py`.

By default, rounds begin with one step and grow (`averaging.growth`). An inner step clips each stage to `max_grad_norm`
/ sqrt(stages). The built-in outer step is SGD with Nesterov momentum. That and the round's first weights take 8 bytes
per parameter in main memory. Replicas do not average the moments of their inner optimizer. A checkpoint has the moments
of the replicas that have written it, and a replica without moments estimates AdamW's second one from its first
gradient.

If a whole stage is lost, the round's work is lost with it. A stop ends the round after the step under way and commits
it, unless that would take half of the time that is allowed for the last checkpoint.

Large rounds outlast losses, but wait for the stage with the most of them. In other exact rounds, a death restarts every
stage's average. A signed average, after replicas have disagreed, cannot resume.

When a large round loses a member:

- All replicas share the lost work. At the end of the round, they divide the microbatches that finished steps have lost,
  and compute them as one further inner step.
- An average resumes instead of starting again. Chunks that were already averaged include the lost member's gradient,
  and the remaining ones use the recomputed microbatches instead.
- A member that leaves works until the round ends.

If a replica dies in a round of local steps, its microbatches of the round are computed again, and no other replica
loses work. In a large mesh, such a round goes on when a member is lost, except with `consensus.liars` or preference
pairs. A validation ends a round, if validations are at least two rounds apart.
"""

HOOK_MODULES = ("actors.steps.local_steps.round_hooks",)
