"""The same runs in virtual time, with the real protocols: whatever else the machine does, but without codec times.

Runs of single steps train a small model, whose tokens have as many bytes on a link as those of the config's model, and
whose averages take almost no time. Runs with replicas compute nothing, but round and send averages of their real size.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from statistics import fmean
from typing import Any, Self

from actors.interface.overrides import settings_of
from actors.interface.spec import ParticipantSpec
from actors.steps.shared import effects
from benchmarks.testbed.virtual_steps import STEPS, virtual_steps
from benchmarks.wan.sized_engine import SizedEngine
from benchmarks.wan.wan_run import Round, WanRun, rounds_of
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.testing.home import Home
from orchestrator.testing.network import Quality
from sharding.codecs.formats import Direction, boundary_bytes_per_token
from sharding.config import CodecConfig, ModelConfig
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld

BYTE_TOKENS = 256
"""Vocabulary of the default data."""


class VirtualRuns:
    """Makes runs in virtual time."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        """Do nothing: nothing is left of a run."""

    def measure(self, settings: Sequence[str]) -> WanRun:
        """Make a run."""
        return virtual_run(load(None, settings))

    def rounds(self, settings: Sequence[str]) -> list[Round]:
        """Make a run with replicas."""
        return virtual_rounds(load(None, settings))

    def figures(self) -> dict[str, float]:
        """Return nothing: the load of the machine does not matter."""
        return {}


def both_ways(codec: CodecConfig, model: ModelConfig) -> float:
    """Return the bytes that a token sends over a boundary, both directions together."""
    return sum(boundary_bytes_per_token(codec, model, way) for way in Direction)


def virtual_run(config: RunConfig, seed: int = 1) -> WanRun:
    """Simulate a run with the devices and connections that a config emulates."""
    train = config.train
    emulate = config.emulate
    layout = config.layout
    sizes = {name: getattr(train, name) for name in ("num_microbatches", "microbatch_size", "seq_len", "max_in_flight")}
    quiet = {"steps": STEPS, "validate_every": 0, "local_snapshot_interval": 0}
    spec = base_spec(layout.stages, layout.replicas, schedule=train.schedule, **sizes, **quiet)
    tokens = train.microbatch_size * train.seq_len
    token_bytes = both_ways(config.codec, config.model)
    if emulate.up_mbps or emulate.overrides:
        width = 2 * round(token_bytes / 16)  # it sends fp32, in both directions
        spec = dataclasses.replace(spec, model=dataclasses.replace(spec.model, hidden_size=width))
    spec = dataclasses.replace(spec, optimizer=dataclasses.replace(spec.optimizer, lr=0.0))
    with _world(config, spec, seed) as world:
        steps = virtual_steps(world)
    waited = fmean(profile.link for record in steps.records for profile in record.profiles.values())
    return WanRun(steps.seconds, token_bytes, tokens * train.num_microbatches, waited)


def virtual_rounds(config: RunConfig, seed: int = 1) -> list[Round]:
    """Simulate a run whose messages and averages have the sizes of the config's model."""
    model = dataclasses.replace(config.model, vocab_size=config.model.vocab_size or BYTE_TOKENS)
    sections = {name: getattr(config, name) for name in ("train", "layout", "codec", "averaging", "mesh")}
    spec = dataclasses.replace(base_spec(config.layout.stages, config.layout.replicas), model=model, **sections)
    steps: dict[int, dict[str, Any]] = {}
    with _world(config, spec, seed, SizedEngine) as world:

        def watch(home: Home, effect: effects.Effect) -> None:
            if isinstance(effect, effects.Committed):
                steps.setdefault(effect.record.step, vars(effect.record) | {"time": world.now})

        world.watch = watch
        world.until(lambda: len(steps) >= config.train.steps, 86_400, "the steps")
    return rounds_of(list(steps.values()))


def _world(
    config: RunConfig, spec: ParticipantSpec, seed: int, engine: type[SizedEngine] | None = None
) -> RuntimeWorld:
    """Return a world with the devices and connections that a config emulates."""
    train = config.train
    emulate = config.emulate
    layout = config.layout
    delay_s = emulate.delay_ms / 1e3
    compute_s = train.microbatch_size * train.seq_len / emulate.tokens_per_s
    world = RuntimeWorld(seed, [layout.replicas] * layout.stages, spec, Quality(delay_s, 0.0), compute_s, engine=engine)
    for home in world.homes.values():
        own = settings_of(emulate, "", home.spec.stage.index, home.spec.replica)
        world.speeds[home.name] = own.tokens_per_s / emulate.tokens_per_s
        line = HomeConnection.of_mbps(own.up_mbps, own.down_mbps, 0)
        up = line.up if own.up_mbps else 0.0
        if own.down_mbps:
            world.network.limit_downlink(home.peer, line.down)
        for other in world.homes:
            world.network.set_pair(home.peer, other, Quality(delay_s, 0.0, up_bytes_per_s=up))
    return world
