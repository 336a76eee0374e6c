"""The picture of a planned step."""

from __future__ import annotations

from actors.steps.pipeline.schedules import ONE_F_ONE_B
from orchestrator.planning.layouts.forecasts import PlannedLayout
from orchestrator.planning.steps.pipeline_simulation import BoundaryBytes, StageReplica
from orchestrator.planning.steps.planned_step import PlannedStep
from orchestrator.planning.timeline import timeline


def rows(stages: int, update_s: float = 0.0) -> list[str]:
    """One microbatch passes stages that need 3 s each for it."""
    replicas = [StageReplica(stage, 3.0) for stage in range(stages)]
    step = PlannedStep(replicas, 1, [BoundaryBytes(0, 0)] * (stages - 1), [0.0] * stages, ONE_F_ONE_B, update_s)
    planned = PlannedLayout(None, tuple(range(stages)), step, step.forecast(record=True), 1)  # type: ignore[arg-type]
    return timeline(planned).plain.splitlines()[1:]


def test_each_stage_has_a_row_of_its_passes_and_waits() -> None:
    """The step takes 6.8 s, so a character is a tenth of a second."""
    assert rows(2, update_s=0.8) == [
        "stage 0  " + "░" * 10 + "·" * 30 + "█" * 20 + "-" * 8,
        "stage 1  " + "·" * 10 + "░" * 10 + "█" * 20 + "·" * 20 + "-" * 8,
    ]


def test_of_a_long_pipeline_sixteen_stages_are_drawn() -> None:
    assert len(rows(16)) == 16
    assert rows(19)[16:] == ["… and 3 more stages"]
