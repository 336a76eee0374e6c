"""The part of a shard that generates: from an engine of its own, or from copies of the weights that it trains."""

from __future__ import annotations

from typing import Any

from actors.inference.serving.draft_models import draft_source, has_room
from actors.inference.serving_setup import kept_channels
from actors.inference.shard_calls import Generate, KeepCopies, LoadPublished, load_published
from actors.interface.spec import ParticipantSpec
from actors.shards.extension import ShardCall, ShardExtension
from actors.shards.memory_fit import free_memory
from sharding.engine.spec import EngineSpec
from sharding.generation.copies import CommitCopies
from sharding.generation.drafting import Drafting, load_draft_model
from sharding.generation.engine import ServingEngine
from sharding.local_config import LocalConfig


class GeneratingShard(ShardExtension):
    """Carries out the calls of `shard_calls.py` on one rank.

    Args:
        spec: the participant.
        local: the settings with which this rank computes.
    """

    calls = (Generate, KeepCopies, LoadPublished)

    def __init__(self, spec: ParticipantSpec, local: LocalConfig) -> None:
        self._spec = spec
        self._local = local
        self._generator: Any = None
        self._drafting: Drafting | None = None
        """Wraps the generator on stage 0, if there is a draft model."""

    def make_engine(self, settings: EngineSpec) -> ServingEngine:
        """Return an engine without gradients and optimizer."""
        return ServingEngine(settings, kept_channels(self._spec))

    def attach(self, engine: Any) -> None:
        """Prepare to generate with this engine's weights, and load the draft model."""
        spec = self._spec
        self._generator = engine if spec.serve.only else CommitCopies(engine, kept_channels(spec))
        source = draft_source(spec.serve, spec.model) if spec.serve.max_drafts and spec.stage.embedding else ""
        if not source or not self._has_room_for_drafts(engine):
            return
        if (draft_model := load_draft_model(source, self._local)) is not None:
            self._drafting = Drafting(self._generator, draft_model, spec.model.vocab_size)

    def _has_room_for_drafts(self, engine: Any) -> bool:
        spec = self._spec
        free = free_memory()
        if spec.needs.gpus and free.gpus:
            value_bytes = 2 if engine.computes_on.compute_type == "bf16" else 4
            return has_room(spec.serve, spec.model, min(free.gpus), value_bytes)
        return has_room(spec.serve, spec.model, free.machine, 4)

    def execute(self, call: ShardCall) -> Any:
        """Carry out a call; its class says what it returns."""
        match call:
            case Generate(batch):
                return (self._drafting or self._generator).generate(batch)
            case KeepCopies(versions):
                self._generator.keep(versions)
            case LoadPublished(checkpoint):
                copy = self._generator.empty_copy(checkpoint.version)
                return "" if copy is None else load_published(copy, self._spec, call)
        return None
