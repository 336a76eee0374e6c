"""The section `emulate` as links and speeds of a world, and how long a run may then take for a commit."""

from __future__ import annotations

import math
from collections.abc import Sequence

from actors.interface.spec import ParticipantSpec, stage_bytes
from orchestrator.simulation.network import Quality
from orchestrator.simulation.runtime.world import RuntimeWorld
from sharding.plan.partition import whole_stage

COMPUTE_S = 0.5
"""The time of a microbatch at one stage, forward and backward, without `emulate.tokens_per_s`. With less, a short
run would end before a killed participant is back."""
LAN = Quality(delay_s=0.001, jitter_s=0.001)
"""A link without `emulate`. Emulated delays come on top."""
BYTES_PER_MBIT = 125_000
MIN_PATIENCE_S = 300.0
"""Longer than any repair by the protocols takes on fast links."""
SPARE_ROUNDS = 4
"""A round may be repeated after a fault, and states have to be fetched."""


def connect(world: RuntimeWorld) -> None:
    """Give all homes the links and the speed of their specs. Call it again after a home is added."""
    for home in world.homes.values():
        emulate = home.spec.emulate
        quality = Quality(
            delay_s=LAN.delay_s + emulate.delay_ms / 1000,
            jitter_s=LAN.jitter_s + emulate.jitter_ms / 1000,
            up_bytes_per_s=emulate.up_mbps * BYTES_PER_MBIT,
        )
        for other in world.homes:
            world.network.set_pair(home.peer, other, quality)
        if emulate.down_mbps:
            world.network.limit_downlink(home.peer, emulate.down_mbps * BYTES_PER_MBIT)
        world.speeds[home.name] = COMPUTE_S / _microbatch_s(home.spec)


def patience_s(specs: Sequence[ParticipantSpec]) -> float:
    """Return the time without a commit after which a run is stuck: as if the slowest one did everything alone."""
    spec = specs[0]
    train = spec.train
    rates = [rate for one in specs for rate in (one.emulate.up_mbps, one.emulate.down_mbps) if rate]
    bytes_per_s = min(rates, default=math.inf) * BYTES_PER_MBIT
    delay_s = max(one.emulate.delay_ms + one.emulate.jitter_ms for one in specs) / 1000
    boundary_bytes = 2 * 4 * train.microbatch_size * train.seq_len * spec.model.hidden_size  # both ways, in fp32
    stage_s = max(map(_microbatch_s, specs)) + boundary_bytes / bytes_per_s + 2 * delay_s
    microbatches = spec.averaging.interval * train.num_microbatches + train.validation_microbatches
    state_s = stage_bytes(spec.model, whole_stage(spec.model)) / bytes_per_s
    return MIN_PATIENCE_S + SPARE_ROUNDS * (microbatches * spec.layout.stages * stage_s + state_s)


def _microbatch_s(spec: ParticipantSpec) -> float:
    speed = spec.emulate.tokens_per_s
    return spec.train.microbatch_size * spec.train.seq_len / speed if speed else COMPUTE_S
