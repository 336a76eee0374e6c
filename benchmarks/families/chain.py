"""The product's engines for all stages of a run, one after the other in this process."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.finetune.peer import Batch as Microbatch
from checkpoint.commit import commit, finalize_stage
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId, PartPlace
from checkpoint.storage.store import Store
from checkpoint.write_part import write_part
from orchestrator.artifacts.export.saved_model import SavedModel, open_saved_model
from orchestrator.artifacts.saved.saved_tokenizer import save_tokenizer
from orchestrator.config.loading import as_yaml
from orchestrator.config.run_config import RunConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.generation.batch import Batch, NewSequence
from sharding.generation.engine import ServingEngine
from sharding.plan.partition import partition
from sharding.sections import Sections

PIECE = 5
"""A prompt is served in pieces of so many tokens."""


class Chain:
    """One replica of each stage of a resolved config."""

    def __init__(self, config: RunConfig) -> None:
        self._config = config
        self._step = 0
        stages = partition(config.model, config.layout.stages, config.layout.layers_per_stage)
        self.engines = [StageEngine(EngineSpec(**Sections.taken_from(config), stage=stage)) for stage in stages]

    def step(self, microbatches: Sequence[Microbatch]) -> float:
        """Train one step, in which all microbatches go forward before any goes back. Return its loss."""
        *earlier, last = self.engines
        results = {}
        for index, (ids, labels) in enumerate(microbatches):
            key = (self._step, index)
            x = tuple[Any, ...]([ids.numpy()])
            for engine in earlier:
                x = engine.forward(key, x, True, labels.numpy())
            results[key] = last.loss(key, x, labels.numpy(), 1 / len(microbatches))
        for key, result in results.items():
            gradient = result.gradient
            for engine in reversed(earlier):
                gradient = engine.backward(key, gradient or ())
        norm = math.sqrt(sum(engine.keep_gradient() for engine in self.engines))
        for engine in self.engines:
            engine.apply(None, min(1.0, self._config.optimizer.max_grad_norm / (norm + 1e-6)), self._step)
        self._step += 1
        return sum(one.loss for one in results.values()) / len(results)

    def saved(self, folder: Path) -> SavedModel:
        """Write a checkpoint, and open it."""
        store = Store.open(str(folder))
        id = CheckpointId(0, self._step)
        receipts = []
        for stage, engine in enumerate(self.engines):
            inventory = engine.state_inventory()
            part = write_part(store, PartPlace(id, stage, 0, 1, "chain"), inventory, engine.named_state())
            receipts.append(finalize_stage(store, id, stage, [part], inventory))
        save_tokenizer(store, self._config)
        commit(store, Manifest(id, "chain", 0, tuple(receipts), as_yaml(self._config)))
        return open_saved_model(str(folder))

    def serving(self) -> list[ServingEngine]:
        """Return the engines that answer requests with the present weights."""
        served = [ServingEngine(engine.spec, {}) for engine in self.engines]
        for engine, one in zip(self.engines, served, strict=True):
            one.load_named_state(engine.named_state({tensor.name for tensor in one.state_inventory()}))
        return served


def answer(engines: Sequence[ServingEngine], prompt: Sequence[int], tokens: int) -> list[int]:
    """Return the greedy answer of a chain of engines."""
    text = list(prompt)
    done = 0
    while len(text) < len(prompt) + tokens:
        opened = () if done else (NewSequence(0, len(prompt), len(prompt) + tokens),)
        piece = np.array(text[done : done + PIECE], np.int32)
        x: Any = None
        for engine in engines:
            x = engine.generate(Batch(opened=opened, pieces=((0, len(piece)),), ids=piece, inputs=x))
        done += len(piece)
        text += x.tolist() if done == len(text) else []
    return text[len(prompt) :]
