"""Whole participants in virtual time, whose shards have the real engine."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import Mock, patch

from actors.interface.spec import ParticipantSpec
from actors.interface.token_source import TokenSource
from orchestrator.simulation.runtime import numpy_shards
from orchestrator.simulation.runtime.home import Home
from orchestrator.simulation.runtime.numpy_model import Reference
from orchestrator.simulation.runtime.world import RuntimeWorld
from sharding.engine.engine import EngineSpec, StageEngine
from sharding.local_config import LocalConfig


def engine_of(spec: ParticipantSpec, seed: int) -> StageEngine:
    local = LocalConfig(device="cpu", zero_stage=0, threads=1)
    settings = {"codec": spec.codec, "averaging": spec.averaging, "train": spec.train, "local": local}
    start = spec.checkpoint
    settings |= {"codec_steps": spec.codec_steps, "first_step": start.first_commit, "first_sample": start.first_sample}
    return StageEngine(EngineSpec(model=spec.model, stage=spec.stage, optimizer=spec.optimizer, **settings))


class EngineWorld(RuntimeWorld):
    """Checks all invariants but those that need the NumPy model. Needs the fixture `one_rank`."""

    def __init__(
        self, seed: int, layout: list[int], spec: ParticipantSpec, tokens: TokenSource, compute_s: float = 0.1
    ) -> None:
        self._tokens, self._engines = tokens, patch.object(numpy_shards, "NumpyEngine", engine_of)
        self._engines.start()
        super().__init__(seed, layout, spec, compute_s=compute_s, training=Reference([], [], [], []))

    def _add(self, name: str, stage: int, replica: int, **changes: Any) -> Home:
        for unknown in ("holds", "exports", "_near", "_validation"):
            setattr(self.invariants, unknown, lambda *_: None)
        self.invariants._rounds = Mock()
        home = super()._add(name, stage, replica, **changes)
        home.spec = replace(home.spec, tokens=lambda: self._tokens)
        return home

    def close(self) -> None:
        super().close()
        self._engines.stop()

    def finish(self) -> None:
        self.until(lambda: self.liveness.finished, 20_000, "the end of the run")
