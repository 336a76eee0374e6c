"""Computes one stage's batches of generation: it follows the sequences, and decodes and encodes what travels.

Legend: R rows, W channels at a boundary.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch

from sharding.codecs.shared_memory import on_device
from sharding.config import ModelConfig
from sharding.dtypes import DTYPES
from sharding.generation.batch import Batch, Computed, NewSequence, input_width
from sharding.generation.block_layers import CustomBlockLayers
from sharding.generation.generic_layers import BatchedModuleLayers, ModuleLayers
from sharding.generation.last_stage import LastStage
from sharding.generation.layers import CachedLayers, Span
from sharding.generation.own_layers import OwnLayers
from sharding.generation.row_codec import decode_rows, encode_rows
from sharding.parallel.group import TensorParallelGroup
from sharding.plan.partition import StageSpec


@dataclass
class CachedSequence:
    """What a stage knows of one sequence."""

    settings: NewSequence
    tokens: int = 0
    recent: list[int] = field(default_factory=list)
    """The ids of the tokens that its cache has."""


def follow(sequences: dict[int, CachedSequence], batch: Batch) -> list[Span]:
    """Bring the sequences, by slot, to their state after a batch; return the spans of its pieces."""
    for slot in batch.freed:
        del sequences[slot]
    for new in batch.opened:
        sequences[new.slot] = CachedSequence(new, recent=[] if new.source is None else [*sequences[new.source].recent])
    spans = []
    row = 0
    ids = [] if batch.ids is None else batch.ids.tolist()
    for number, (slot, tokens) in enumerate(batch.pieces):
        sequence = sequences[slot]
        first = batch.starts[number] if batch.starts else sequence.tokens
        assert first <= len(sequence.recent)
        sequence.recent[first:] = ids[row : row + tokens]
        sequence.tokens = first + tokens
        spans.append(Span(slot, slice(row, row + tokens), first, sequence.recent))
        row += tokens
    return spans


class StageDecoder:
    """The sequences of one stage. All ranks of tensor parallelism must get the same batches.

    Args:
        model: of the run.
        stage: the stage.
        compute_type: fp32 or bf16.
        group: the ranks.
        device: that computes.
        kept: layer -> channels that go on after it, where `transform` has replaced the others in training.
    """

    def __init__(
        self,
        model: ModelConfig,
        stage: StageSpec,
        compute_type: str,
        group: TensorParallelGroup,
        device: str,
        kept: Mapping[int, int],
    ) -> None:
        self._model = model
        self._device = device
        self._width = input_width(model, stage, kept)
        self._dtype = getattr(torch, DTYPES[compute_type].torch_name)
        self._layers: CachedLayers
        if model.block:
            self._layers = CustomBlockLayers(model, group, kept)
        elif model.generic is None:
            self._layers = OwnLayers(model, stage, self._dtype, group, device, kept)
        else:
            self._layers = BatchedModuleLayers(stage.layers) if model.generic.shares_passes else ModuleLayers()
        self._last = LastStage(self._layers, model.vocab_size, device) if stage.head else None
        self.sequences: dict[int, CachedSequence] = {}
        """Slot -> the sequence in it."""

    @torch.inference_mode()
    def run(self, batch: Batch, weights: Any) -> Computed:
        """Return x_RW for the next stage; on the last stage, a token for each piece. Only pieces need weights."""
        spans = follow(self.sequences, batch)
        self._prepare_caches(batch, {span.slot: span.first for span in spans})
        if self._last is not None:
            self._last.follow(batch)
        if batch.ids is None:
            return np.empty(0, np.int32)
        weights = weights.base() if batch.is_base else weights
        x_RW = None
        if batch.inputs is not None:
            x_RW = decode_rows(batch.inputs, batch.bits, self._width, self._dtype, self._device)
        x_RW = self._layers.forward(weights, spans, on_device(batch.ids.astype(np.int64), self._device), x_RW)
        if self._last is not None:
            return self._last.choose(weights, spans, x_RW)
        is_narrow = batch.may_narrow and self._dtype is torch.bfloat16
        return encode_rows(x_RW, batch.bits, "bf16" if is_narrow else self._model.dtype)

    def _prepare_caches(self, batch: Batch, starts: Mapping[int, int]) -> None:
        if isinstance(self._layers, OwnLayers):
            self._layers.cache.limit = batch.cache_tokens
        elif isinstance(self._layers, BatchedModuleLayers):
            self._layers.limit = batch.cache_tokens
        for slot in batch.freed:
            self._layers.free(slot)
        for new in batch.opened:
            if new.source is None or not starts[new.slot]:
                self._layers.free(new.slot)
            elif new.source != new.slot:
                self._layers.copy(new.source, new.slot, starts[new.slot])
