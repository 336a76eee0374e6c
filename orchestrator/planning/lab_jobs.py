"""What the start and the end of a lab's job cost the run, and how early its scheduler has to warn it."""

from __future__ import annotations

import math
from dataclasses import dataclass

from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.layouts.state_times import StateTimes
from orchestrator.planning.run_plan import RunPlan

SHIPPED_NOTICE_S = 180
"""`slurm.sbatch` asks for its signal this long before the time limit."""
_NOTICE_MARGIN = 1.5
_LEAVING_S = 15.0
"""A job takes this long to tell the others, and to end its processes."""


@dataclass(frozen=True)
class LabJobs:
    """Each figure is that of the lab which needs longest. The others wait for it."""

    state_bytes: float
    """What it saves."""
    start_s: float
    save_s: float
    notice_s: int
    """How long before its end a job has to be signalled."""
    training_share_4h: float
    """The share of a job of four hours that trains, if all labs' jobs begin together."""
    training_share_24h: float


def notice_for(save_s: float) -> int:
    """Return the notice for a save that takes this long: with a margin, and in half minutes."""
    return 30 * math.ceil((_NOTICE_MARGIN * save_s + _LEAVING_S) / 30)


def lab_jobs(plan: RunPlan, hand_over_notice_s: int = 0, cuts_start_s: float = 0.0) -> LabJobs:
    """Return the figures of the best layout, whose nodes save and load side by side.

    Labs that change their cut need the longer notice of a hand-over, and start more slowly with larger stages.
    """
    best = plan.best
    stages = stages_of(best.layout.layers)
    times = []
    for place, replica in enumerate(best.step.replicas):
        use = best.boxes[place] if best.boxes else None
        times.append(StateTimes.of(plan.costs.sections, stages[replica.stage], use.degrees.cards if use else 1))
    start_s = max(cuts_start_s, *(stage.start_s for stage in times))
    slowest = max(times, key=lambda stage: stage.snapshot_s)
    notice_s = max(notice_for(slowest.snapshot_s), hand_over_notice_s)
    step_s = best.forecast.seconds

    def training_share(hours: float) -> float:
        lost_s = start_s + max(notice_s, SHIPPED_NOTICE_S) + step_s / 2  # the step under way is given up
        return max(0.0, 1 - lost_s / (3600 * hours)) * step_s / (step_s + best.saving_s)

    return LabJobs(slowest.nbytes, start_s, slowest.snapshot_s, notice_s, training_share(4), training_share(24))
