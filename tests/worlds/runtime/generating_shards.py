"""Inference in simulated participants: shards that answer requests with the NumPy model, and the way to ask them."""

from __future__ import annotations

from typing import Any

import numpy as np

from actors.inference.inference import Inference
from actors.inference.shard_calls import Generate, KeepCopies, LoadPublished, load_published
from actors.participant.runtime import ParticipantRuntime
from actors.shards.extension import ShardCall
from sharding.generation.batch import NO_TOKEN, Batch, BatchResult, Computed, common_prefix
from tests.worlds.runtime.numpy_engine import NumpyEngine
from tests.worlds.runtime.numpy_model import Values, forward
from tests.worlds.runtime.numpy_shards import NumpyShardGroup


def inference_of(runtime: ParticipantRuntime | None) -> Inference | None:
    """Return the part of a process that answers requests; None if it is off, or its run answers none."""
    extensions = runtime.extensions if runtime is not None else []
    return next((extension for extension in extensions if isinstance(extension, Inference)), None)


class GeneratingNumpyShards(NumpyShardGroup):
    """Does what `GeneratingShard` does. It takes the arguments of its base."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self._versions: dict[int, Values] = {}
        self._prompts: dict[int, int] = {}
        """How many tokens of its prompt each sequence still lacks."""

    def _answer(self, call: ShardCall) -> Any:
        match call:
            case Generate(batch):
                return self._generate(batch)
            case KeepCopies(versions):
                self._versions = {version: self._versions.get(version) or self.engine.values() for version in versions}
            case LoadPublished(checkpoint):
                reader = NumpyEngine(self._spec, 0)
                problem = load_published(reader, self._spec, call)
                self._versions[checkpoint.version] = reader.values()
                return problem
        return None

    def _generate(self, batch: Batch) -> Computed:
        """The model has no attention, so it needs no cache, and it chooses the likeliest token."""
        self._prompts |= {one.slot: one.prompt_tokens for one in batch.opened}
        stage = self._spec.stage
        inputs = batch.ids if batch.inputs is None else batch.inputs
        if inputs is None or batch.ids is None:
            return np.empty(0, np.int32)
        values = self.engine.values() if self._spec.serve.only else self._versions[batch.version]
        x_RD = forward(values, stage, inputs).hidden[-1]
        if not stage.head:
            return x_RD
        chosen = []
        row = 0
        for (slot, length), first in zip(batch.pieces, batch.starts, strict=True):
            rows = slice(row + max(0, self._prompts[slot] - 1 - first), row + length)
            row = row + length
            tokens = np.argmax(x_RD[rows] @ values["head"], 1)
            chosen.append(tokens[: common_prefix(tokens, batch.ids[rows][1:]) + 1].tolist() or [NO_TOKEN])
        return BatchResult(np.array([one[-1] for one in chosen]), agreed=tuple(tuple(one[:-1]) for one in chosen))
