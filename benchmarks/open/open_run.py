"""What a world in virtual time knows of an open run: its machines, and the planner's bytes and seconds."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any

from actors.interface.spec import step_setup
from actors.steps.averaging.allreduce import RESUMABLE_SHARE, WINDOW
from actors.steps.averaging.formats import rounded_bytes
from actors.steps.open_run.settings import has_flowing_rounds
from actors.steps.shared.arrays import chunk_size
from actors.steps.shared.setup import StepSetup
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.installation.run_configs import MIXED_CROWD, RUN_CONFIGS
from orchestrator.planning.layouts import host_time
from orchestrator.planning.layouts.forecasts import RunLayout
from orchestrator.planning.layouts.lab_placement import LabPlacements
from orchestrator.planning.layouts.open_forecasts import OpenForecasts, lab_of
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.participant import Lab, PlannedParticipant
from orchestrator.planning.machines.participants_file import read_participants
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.steps.pipeline_simulation import BoundaryBytes
from orchestrator.run.participants.specs import participant_spec
from sharding.plan.memory import FP32
from sharding.plan.optimizer_traits import checkpoint_values, common_values
from sharding.plan.partition import StageSpec, partition
from tests.worlds.steps.exact_model import LENGTH

HOLDER_FLOPS = 77e9
"""Two cores."""
FEWEST_CHUNKS = 100
"""An average is simulated in fewer chunks than it has only while so many are left."""


@dataclass(frozen=True)
class ShardSeconds:
    """How long one machine works in one stage."""

    forward: float
    backward: float
    """With the gradients of the weights. The last stage takes both passes at once."""
    inner_step: float = 0.0
    export: float = 0.0
    """To hand out its part of the average."""
    outer_step: float = 0.0
    """With the hash of the new weights."""
    encode: float = 0.0
    """For a whole vector, as are the next two."""
    decode: float = 0.0
    clip: float = 0.0


@dataclass(frozen=True)
class StageSizes:
    """Bytes, unless they are named otherwise."""

    parameters: float
    chunks: int
    """Those of its average as it is simulated, without the codec's sums."""
    part: float
    """A replica's part of an average, without the codec's sums."""
    state: float
    """What a newcomer fetches."""
    moments: float = 0.0
    """What a checkpoint may have besides."""


@dataclass(frozen=True)
class OpenRun:
    """A run with flowing rounds, and its machines."""

    config: RunConfig
    setup: StepSetup
    """That of a founder."""
    lab: Lab
    cards: Sequence[PlannedParticipant]
    """The lab's."""
    homes: Sequence[PlannedParticipant]
    stages: Sequence[StageSizes]
    boundaries: Sequence[BoundaryBytes]
    seconds: Callable[[int, PlannedParticipant], ShardSeconds]
    """Takes a stage and a machine."""
    state_chunks: int = 256
    sums: int = 0
    """The values of each boundary from which the codec learns."""
    saved_share: float = 1.0
    """The share of a checkpoint's bytes that takes the lab's uplink."""

    @classmethod
    def load(cls, config_path: str, participants_path: str, settings: Sequence[str] = ()) -> OpenRun:
        """Raises ValueError for files that do not describe a lab and a run with flowing rounds."""
        config = load(config_path, list(settings))
        machines = read_participants(participants_path, float)
        setup = step_setup(participant_spec(config, "", 0, 0))
        lab = lab_of(machines)
        if lab is None or not has_flowing_rounds(setup):
            raise ValueError("This world needs a lab in the participants file, and a config with flowing rounds.")
        forecasts = OpenForecasts(config, machines)
        model = forecasts.costs.model
        stages = partition(model, config.layout.stages, config.layout.layers_per_stage)
        layouts = setup.gradient_layouts
        chunks = [one.parameters / chunk_size(one.parameters, config.layout.holders + 2) for one in layouts]
        scale = WINDOW // RESUMABLE_SHARE
        while scale > 1 and min(chunks) < scale * FEWEST_CHUNKS:
            scale //= 2
        sizes = []
        for stage, layout, count in zip(stages, layouts, chunks, strict=True):
            common = common_values(model, stage, config.averaging)
            part = rounded_bytes(layout, config.averaging.bits)
            moments = FP32 * (checkpoint_values(setup, stage) - common)
            simulated = max(LENGTH, round(count / scale))
            sizes.append(StageSizes(layout.parameters, simulated, part, FP32 * (common + layout.sums), moments))
        layers = tuple(len(stage.layers) for stage in stages)
        alone = RunLayout(layers, ((0,),) * len(stages), config.train.microbatch_size, config.train.num_microbatches)
        return cls(
            config,
            replace(setup, chunk_scale=scale, checkpoint_interval=config.checkpoint.interval),
            lab,
            [machine for machine in machines if machine.lab],
            [machine for machine in machines if not machine.lab],
            sizes,
            forecasts.step(alone).boundaries,
            cache(partial(_planned_seconds, forecasts.costs, stages)),
            sums=layouts[0].sums,
        )

    @classmethod
    def shipped(cls, settings: Sequence[str] = ()) -> OpenRun:
        """Return `open_3b.yaml` with its mixed crowd."""
        return cls.load(str(RUN_CONFIGS / "open_3b.yaml"), str(MIXED_CROWD), settings)

    @property
    def holder(self) -> PlannedParticipant:
        """The machine of a holder."""
        return replace(self.cards[0], flops=min(HOLDER_FLOPS, self.cards[0].flops), on_gpu=False, card=None)

    def plan(self) -> RunPlan:
        """Return the plan of the configured layout, without a search for others."""
        machines = [*self.cards, *self.homes]
        forecasts = OpenForecasts(self.config, machines)
        layout = LabPlacements(self.config, forecasts).configured()
        assert layout is not None
        return RunPlan(forecasts.costs, machines, None, [forecasts.forecast(layout)], [], 1e9, self.config, self.config)

    def planned_seats(self) -> list[list[PlannedParticipant]]:
        """Return the machines that compute each stage in the plan."""
        plan = self.plan()
        return [[plan.participants[number] for number in group] for group in plan.best.layout.groups]

    def with_rounds(self, **averaging: Any) -> OpenRun:
        """Return the run with other settings of `averaging` for its members. Door, plan and codec keep the config's."""
        return replace(self, setup=replace(self.setup, averaging=replace(self.setup.averaging, **averaging)))

    def merged(self, count: int) -> OpenRun:
        """Return a cheaper run, in which a microbatch stands for several.

        It is a little slower: fewer microbatches are in flight to keep the stages busy, and more tokens to drain.
        """

        def seconds(stage: int, machine: PlannedParticipant) -> ShardSeconds:
            single = self.seconds(stage, machine)
            return replace(single, forward=count * single.forward, backward=count * single.backward)

        train = replace(self.setup.train, num_microbatches=self.setup.num_microbatches // count)
        setup = replace(self.setup, train=train, tokens_per_microbatch=count * self.setup.tokens_per_microbatch)
        setup = replace(setup, max_in_flight=math.ceil(setup.max_in_flight / math.sqrt(count)))
        boundaries = [BoundaryBytes(count * one.forward, count * one.backward) for one in self.boundaries]
        return replace(self, setup=setup, boundaries=boundaries, seconds=cache(seconds))

    def shortened(self, interval: int) -> OpenRun:
        """Return a cheaper run, whose rounds have this many steps, and as much less of everything else."""
        share = interval / self.setup.averaging.interval

        def seconds(stage: int, machine: PlannedParticipant) -> ShardSeconds:
            whole = self.seconds(stage, machine)
            names = ("export", "outer_step", "encode", "decode", "clip")
            return replace(whole, **{name: share * getattr(whole, name) for name in names})

        setup = self.with_rounds(interval=interval).setup
        setup = replace(setup, part_bytes=round(share * setup.part_bytes), part_host_s=share * setup.part_host_s)
        stages = [
            StageSizes(share * one.parameters, round(share * one.chunks), share * one.part, share * one.state)
            for one in self.stages
        ]
        return replace(self, setup=setup, stages=stages, seconds=cache(seconds), sums=round(share * self.sums))


def _planned_seconds(
    costs: StageCosts, stages: Sequence[StageSpec], number: int, machine: PlannedParticipant
) -> ShardSeconds:
    stage = stages[number]
    both_s = costs.microbatch_s(stage, machine)
    forward_s = both_s / (4 - costs.keeping(stage, machine.memory, 1).blocks / len(stage.layers))
    count = costs.parameters(stage)
    return ShardSeconds(
        forward=forward_s,
        backward=both_s - forward_s,
        inner_step=costs.update_s(stage, machine.flops) + machine.on_gpu * count * host_time.GPU_UPDATE_S,
        export=count * host_time.PART_S,
        outer_step=count * (host_time.OUTER_STEP_S + host_time.HASH_S),
        encode=count * host_time.ENCODE_S,
        decode=count * host_time.DECODE_S,
        clip=count * host_time.CLIP_S,
    )
