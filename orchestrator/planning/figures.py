"""What a planned run asks of each participant."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from actors.transport.emulation.shaping import OVERHEAD
from orchestrator.planning.layouts.forecasts import LayoutForecasts, PlannedLayout
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.run_plan import RunPlan
from sharding.plan.splits import Degrees

DAY_S = 86_400


@dataclass(frozen=True)
class ParticipantFigures:
    """One participant of a planned run."""

    name: str
    stage: int
    layers: int
    computes: float
    """Part of the time in which its devices compute."""
    uplink: float
    """Part of the time in which its uplink is used; 0 if it is unlimited."""
    downlink: float
    gb_up_per_day: float
    """10**9 bytes on the wire that it sends in a day."""
    gb_down_per_day: float
    memory_gib: float
    """The memory that its stage takes, in GiB."""
    degrees: Degrees | None = None
    """How the cards of a box share its stage."""
    bus: float = 0.0
    """Part of the time in which they only wait for each other."""
    bus_gbps: float | None = None
    """The bus bandwidth that is assumed for that."""
    main_memory_gib: float | None = None
    """The main memory that a box needs at its peak, while it saves its stage."""

    @property
    def busiest(self) -> float:
        """Part of the time in which its busiest resource is used."""
        return max(self.computes, self.uplink, self.downlink)


def participant_figures(planned: PlannedLayout, plan: RunPlan) -> list[ParticipantFigures]:
    """Return the figures of all participants that train, ordered by stage."""
    step = planned.step
    pipeline = planned.forecast.pipeline
    seconds = planned.forecast.seconds
    stages = stages_of(planned.layout.layers)
    found: list[ParticipantFigures] = []
    forecasts = LayoutForecasts(plan.config_of(planned), ())
    work = planned.layout.applied_to(plan.config_of(planned).train), planned.layout.replicas
    for number, (replica, member) in enumerate(zip(step.replicas, planned.members, strict=True)):
        averaged = step.averaged_bytes(replica.stage, number)
        sent = pipeline.sent[number] + averaged
        received = pipeline.received[number] + averaged
        machine = plan.participants[member]
        memory = plan.costs.memory(stages[replica.stage], *work, on_gpu=machine.on_gpu, has_bf16=machine.has_bf16)
        found.append(
            ParticipantFigures(
                name=plan.participants[member].name,
                stage=replica.stage,
                layers=planned.layout.layers[replica.stage],
                computes=pipeline.computed_s[number] / seconds,
                uplink=sent / replica.connection.up / seconds,
                downlink=received / replica.connection.down / seconds,
                gb_up_per_day=sent * OVERHEAD / 1e9 * DAY_S / seconds,
                gb_down_per_day=received * OVERHEAD / 1e9 * DAY_S / seconds,
                memory_gib=memory / 2**30,
            )
        )
        if planned.boxes and (use := planned.boxes[number]):
            assert machine.box is not None
            found[-1] = replace(
                found[-1],
                memory_gib=use.card_bytes * use.degrees.cards / 2**30,
                degrees=use.degrees,
                bus=found[-1].computes * use.bus_s / use.microbatch_s + use.step_bus_s / seconds,
                bus_gbps=machine.box.bus * 8e-9 if machine.box.bus < math.inf else None,
                main_memory_gib=forecasts.main_bytes(stages[replica.stage], machine, planned.layout) / 2**30,
            )
    return found
