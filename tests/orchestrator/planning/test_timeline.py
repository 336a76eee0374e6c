"""The picture of a planned step."""

from __future__ import annotations

from actors.steps.pipeline.schedules import ONE_F_ONE_B
from orchestrator.planning.layouts.forecasts import PlannedLayout
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.pipeline_simulation import BoundaryBytes, StageReplica
from orchestrator.planning.steps.planned_step import PlannedStep
from orchestrator.planning.text.terminal import timeline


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


def test_transfers_and_averaging_are_drawn_where_a_device_does_nothing() -> None:
    """An activation takes 0.4 s, and the replicas of stage 0 average for 0.4 s. The step takes 6.8 s again."""
    replicas = [StageReplica(stage, 3.0, HomeConnection(up=100.0)) for stage in (0, 0, 1, 1)]
    step = PlannedStep(replicas, 2, [BoundaryBytes(40, 0)], [40.0, 0.0], ONE_F_ONE_B)
    title, *found = timeline(PlannedLayout(None, (), step, step.forecast(record=True), 1)).plain.splitlines()  # type: ignore[arg-type]
    assert title.startswith("One step, 6.8 s.")
    assert found == [
        "stage 0  " + "░" * 10 + "~" * 4 + "·" * 30 + "█" * 20 + "=" * 4,
        "stage 1  " + "·" * 10 + "~" * 4 + "░" * 10 + "█" * 20 + "·" * 24,
    ]
