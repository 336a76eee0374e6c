"""Generation by a shard that trains: from copies of its weights, so that neither changes the other."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property

import numpy as np
from torch import Tensor

from sharding.engine.engine import StageEngine
from sharding.engine.interface import StateOwner
from sharding.engine.named_state import MODEL, StateSlice, tensor_name
from sharding.generation.batch import Batch, Computed
from sharding.generation.decoder import StageDecoder
from sharding.generation.generic_layers import StageWeights, weights_class
from sharding.model.initial_values import InitialValues
from sharding.model.loading import layers_to_freeze, load_frozen
from sharding.model.stage import build_stage
from sharding.parallel.frozen import FrozenMatrix


class LoadedCopy(StateOwner):
    """Takes the trained parameters of a checkpoint as an engine takes its state. Each rank reads for itself."""

    def __init__(self, weights: StageWeights) -> None:
        self._weights = weights
        self._names = {tensor_name(MODEL, name): name for name in weights.trained}

    def state_inventory(self) -> tuple[StateSlice, ...]:
        """Return the whole tensors that it needs."""
        shapes = {tensor: self._weights.slices[name].shape for tensor, name in self._names.items()}
        return tuple(StateSlice(tensor, "float32", shape, (0,) * len(shape), shape) for tensor, shape in shapes.items())

    def load_named_state(self, tensors: Iterable[tuple[StateSlice, Tensor]]) -> None:
        """Take them."""
        for address, whole in tensors:
            self._weights.load(self._names[address.name], whole)


class CommitCopies:
    """All local ranks must make the same calls, in their turn among those of the engine.

    Only the first group of tensor parallel ranks has copies and computes. With LoRA, the copies share one of the frozen
    weights. With `model.frozen`, they use the engine's own matrices, and read the experts that the engine lacks.

    Args:
        engine: that trains.
        kept: see `StageDecoder`.
    """

    def __init__(self, engine: StageEngine, kept: Mapping[int, int]) -> None:
        spec = engine.spec
        compute_type = engine.computes_on.compute_type
        self._engine = engine
        self._group = replace(engine.ranks.tensor, sequence_parallel=False)
        self._computed = replace(spec.model, dtype=compute_type)
        self._computes = engine.ranks.tokens.rank == 0
        self._decoder = StageDecoder(spec.model, spec.stage, compute_type, self._group, engine.device, kept)
        self._copies: dict[int, StageWeights | None] = {}
        """Version -> its copy of the weights; None on a rank that does not compute."""
        self._frozen: StageWeights | None = None

    def keep(self, versions: Sequence[int]) -> None:
        """Keep exactly these versions. One that is new is that of the engine's last commit."""
        self._copies = {version: one for version, one in self._copies.items() if version in versions}
        for version in versions:
            if version not in self._copies:
                weights = self._copies[version] = self._new_weights() if self._computes else None
                for name, whole in (self._engine.evaluation or self._engine).full_parameters():
                    if weights is not None:
                        weights.load(name, whole)

    def empty_copy(self, version: int) -> LoadedCopy | None:
        """Add a version, and return what takes its parameters. None on a rank that does not compute."""
        self._copies.pop(version, None)
        weights = self._copies[version] = self._new_weights() if self._computes else None
        return None if weights is None else LoadedCopy(weights)

    @cached_property
    def _matrices(self) -> dict[str, FrozenMatrix]:
        """The frozen matrices that all copies share."""
        engine = self._engine
        spec = engine.spec
        matrices = {name: layer.frozen for name, layer in engine.frozen_layers.items() if layer.frozen is not None}
        if engine.ranks.expert.size > 1:
            values = InitialValues(spec.model, spec.train.seed)
            stage = build_stage(self._computed, spec.stage, 0, "meta", self._group)
            for name, layer in layers_to_freeze(stage, spec.model, engine.device).items():
                if matrices[name].shape != layer.weight_slice.sizes:
                    matrices[name] = load_frozen(name, layer, self._computed, engine.device, values)
        return matrices

    def _new_weights(self) -> StageWeights:
        spec = self._engine.spec
        weights = weights_class(spec.model)(
            self._computed, spec.stage, self._group, self._engine.device, self._frozen, self._matrices
        )
        if spec.model.lora_rank and self._frozen is None:  # from their files, as ZeRO 3 has them in pieces
            weights.load_frozen(InitialValues(spec.model, spec.train.seed))
            self._frozen = weights
        return weights

    def generate(self, batch: Batch) -> Computed:
        """See `StageDecoder.run`."""
        return self._decoder.run(batch, self._copies.get(batch.version)) if self._computes else np.empty(0, np.int32)
