"""Lets a small model guess the next tokens at stage 0, so that one trip can verify several (arXiv 2211.17192).

The small model draws with the answer's own rule and noise. Verifying a draft is therefore comparing two ids, and the
answer is exactly that of plain decoding.
"""

from __future__ import annotations

import logging
import time
from dataclasses import replace
from typing import Protocol

import numpy as np

from sharding.config import ModelConfig
from sharding.engine.device_choice import choose_device
from sharding.engine.spec import EngineSpec
from sharding.generation.batch import Batch, BatchResult, Computed, NewSequence, can_roll_back, common_prefix
from sharding.generation.decoder import CachedSequence, follow
from sharding.generation.engine import ServingEngine
from sharding.local_config import LocalConfig
from sharding.plan.partition import whole_stage
from sharding.pretrained.files import commit_of
from sharding.pretrained.model_settings import pretrained_settings

log = logging.getLogger("tessera.generation")
KEPT_CACHES = 4
"""The small model keeps the caches of this many sequences, those that it has drafted for last."""
CATCH_UP = 256
"""The small model reads at most this many tokens in one batch, so that a long prompt does not stop the stream."""


class Generator(Protocol):
    """Computes the batches of a stage."""

    def generate(self, batch: Batch) -> Computed:
        """See `StageDecoder.run`."""


def load_draft_model(source: str, local: LocalConfig) -> ServingEngine | None:
    """Return a whole pretrained model on a shard's device. If that fails, say why: answers do not depend on it."""
    try:
        if local.world_size > 1:
            raise ValueError("a participant with several devices does not draft.")
        revision = commit_of(source, "")
        model = ModelConfig(pretrained=source, revision=revision, **pretrained_settings(source, revision))
        if not can_roll_back(model):
            raise ValueError("its cache cannot forget a wrong draft.")
        if local.dtype == "auto" and choose_device(local.device) == "cpu":
            local = replace(local, dtype="fp32")  # only that has products in 8 bits, which read less than bf16
        small = ServingEngine(EngineSpec(model=model, stage=whole_stage(model), local=local), {})
    except (ValueError, OSError) as error:
        log.warning("serve.draft_model=%s is not used: %s", source, error)
        return None
    small.only_draft()
    return small


class Drafting:
    """Adds the drafts that a batch asks for to its pieces, and lets stage 0 compute it.

    Args:
        stage: computes stage 0 of the served model.
        small: the whole draft model.
        vocab_size: of the served model.
    """

    def __init__(self, stage: Generator, small: ServingEngine, vocab_size: int) -> None:
        self._stage = stage
        self._small = small
        self._vocab_size = min(vocab_size, small.spec.model.vocab_size)
        self._sequences: dict[int, CachedSequence] = {}
        self._read: dict[int, tuple[int, list[int]]] = {}
        """Slot of the stage -> the small model's slot and the ids in its cache, the most recently used one last."""

    def generate(self, batch: Batch) -> Computed:
        """See `StageDecoder.run`."""
        spans = follow(self._sequences, batch)
        for new in batch.opened:
            if new.source in self._read:  # the next turn of a chat
                self._read[new.slot] = self._read.pop(new.source)
        if not any(batch.drafts):
            return self._stage.generate(batch)
        drafts = []
        seconds = [0.0]
        began = time.perf_counter()
        for span, count in zip(spans, batch.drafts, strict=True):
            drafts.append(self._drafts(span.slot, count, seconds) if count else ())
            span.ids.extend(drafts[-1])
        ids = np.array([token for span in spans for token in span.ids[span.first :]], np.int32)
        longer = tuple((span.slot, span.tokens) for span in spans)
        spent = time.perf_counter() - began
        result = BatchResult.of(self._stage.generate(replace(batch, pieces=longer, ids=ids)))
        return replace(result, drafts=tuple(drafts), drafting_s=spent, draft_s=seconds[-1])

    def _drafts(self, slot: int, count: int, seconds: list[float]) -> tuple[int, ...]:
        """Return up to `count` drafts. `seconds` gets the time of each one that did not have to read a prompt."""
        sequence = self._sequences[slot]
        text = [*sequence.recent]
        settings = sequence.settings
        if max(text) >= self._vocab_size:
            return ()
        rule = replace(settings.rule, bias=())  # a bias may name ids that the small model lacks
        own, read = self._cache_for(slot)
        del read[min(common_prefix(np.array(read), np.array(text)), len(text) - 1) :]
        for _ in range(count):
            began = time.perf_counter()
            piece = text[len(read) : len(read) + CATCH_UP]
            new = NewSequence(own, len(text), len(text), rule, own if read else None, len(text) - settings.answer_from)
            batch = Batch(0, (), (new,), ((own, len(piece)),), np.array(piece, np.int32), starts=(len(read),))
            token = int(BatchResult.of(self._small.generate(batch)).values[0])
            read += piece
            if len(piece) <= 2:
                seconds.append(time.perf_counter() - began)
            if not 0 <= token < self._vocab_size:
                break
            text.append(token)
        return tuple(text[len(sequence.recent) :])

    def _cache_for(self, slot: int) -> tuple[int, list[int]]:
        if slot in self._read:
            self._read[slot] = self._read.pop(slot)
        elif len(self._read) < KEPT_CACHES:
            self._read[slot] = len(self._read), []
        else:  # its tokens may be another account's, so none of them is reused
            self._read[slot] = self._read.pop(next(iter(self._read)))[0], []
        return self._read[slot]
