"""Which tokens count in the loss, and how a step's loss becomes the mean over those.

In a sample, and in the labels, a token that does not count (a question, padding) is stored as `~id`, which is negative.
Engines skip such labels but divide by all positions of their microbatch, and a step takes the mean of its microbatches.
So one factor for the whole step, all positions over the counted ones, gives every counted token the same weight,
however they are spread over microbatches and ranks. Samples are a pure function, so every origin finds the same factor.
With `train.loss_of_rows`, the rows that have such tokens are counted instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, cast

import numpy as np
import numpy.typing as npt

from actors.interface.token_source import ColumnSource, Int32, PairSource, PlacedSource, TokenSource
from actors.steps.shared.shard_jobs import Purpose
from sharding.packed_rows import ID_BITS, counted_row_lengths, is_distilled
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.pairs import PairPlan, PassId
from sharding.train_config import TrainConfig

Array = npt.NDArray[Any]
TRIMMED_TO = 8
"""A trimmed microbatch has a multiple of this many tokens, which kernels and the planes of codecs prefer."""
DISTILLED_WEIGHT = 2.0
"""Weight of a microbatch that distils from the base model, which then has nearly half the weight of a lesson's step."""


def plain_ids(tokens: Array) -> Array:
    """Return the ids of tokens, whether they count or not."""
    # A token that does not count is stored as `~id`. In 32 bits, the bits above `ID_BITS` are flags.
    return np.where(tokens < 0, ~tokens & ID_BITS if tokens.dtype.itemsize >= 4 else ~tokens, tokens)


def positions(train: TrainConfig, purpose: Purpose) -> int:
    """Return the number of labels of a step, or of a validation."""
    return _microbatches(train, purpose) * train.microbatch_size * train.seq_len


def loss_terms(train: TrainConfig, labels_BT: Array) -> int:
    """Return the number of terms that these labels add to a step's mean loss: counted tokens, or rows with any."""
    return len(counted_row_lengths(labels_BT)) if train.loss_of_rows else int((labels_BT >= 0).sum())


def loss_scale(train: TrainConfig, purpose: Purpose, labels_BT: Array, counted: int | None) -> float:
    """Return the factor that turns a microbatch's mean over its own positions into its share of the step's loss.

    The factor is the step's positions over its `counted` terms, times the fraction of `seq_len` that trimming has left.
    `counted` is None if every token counts.
    """
    if counted is None:
        return 1.0
    weight = DISTILLED_WEIGHT if train.teaches and purpose is Purpose.TRAIN and is_distilled(labels_BT) else 1.0
    return weight * positions(train, purpose) / counted * (len(labels_BT[0]) / train.seq_len)


def trimmed_length(labels_BT: Array) -> int:
    """Return how many positions a microbatch needs. Attention is causal, so none after the last counted one matters."""
    needed = 1 + int(np.flatnonzero((labels_BT >= 0).any(0)).max(initial=0))
    return min(len(labels_BT[0]), -(-needed // TRIMMED_TO) * TRIMMED_TO)  # rounded up to a multiple


def trimmed(tensors: tuple[Array, ...]) -> tuple[Array, ...]:
    """Cut the first stage's input tensors to `trimmed_length`. They stay whole if every token counts."""
    _, labels_BT, counted = split_labels(tensors)
    if counted is None:
        return tensors
    length = trimmed_length(labels_BT)
    return tuple(tensor if tensor.ndim == 1 else tensor[:, :length].copy() for tensor in tensors)


def _microbatches(train: TrainConfig, purpose: Purpose) -> int:
    return train.num_microbatches if purpose is Purpose.TRAIN else train.validation_microbatches


def split_labels(tensors: tuple[Array, ...]) -> tuple[tuple[Array, ...], Array, int | None]:
    """Take apart what travels forward: a stage's inputs, the labels [B, T], and the counted tokens of the step.

    If all tokens of the step count, the labels come last and the number is None. Otherwise it follows them, once for
    each sample, so that it is divided among data parallel ranks like all other tensors.
    A run with columns always has that number, and the columns follow it.
    """
    if columns_in(tensors) is not None:
        tensors = tensors[:-1]
    if tensors[-1].ndim == 1:
        return tensors[:-2], tensors[-2], int(tensors[-1][0])
    return tensors[:-1], tensors[-1], None


def columns_in(tensors: tuple[Array, ...]) -> Array | None:
    """Return the packed columns [B, T, W] of what travels forward, if it has any; see `sharding.columns`."""
    return tensors[-1] if tensors[-1].ndim == 3 else None


class StepSamples:
    """Reads microbatches from a token source, and adds what depends on the whole step: its count of counted tokens.

    A source with a true attribute `every_token_counts` is not read to count its tokens.

    Args:
        source: of the samples. It knows nothing of steps that calibrate.
        train: of the run.
        steps: those that calibrate or check the codec.
        first_step: of the run, if it has resumed.
    """

    def __init__(
        self, source: TokenSource, train: TrainConfig, steps: CodecSteps | None = None, first_step: int = 0
    ) -> None:
        self._source = source
        self._train = train
        self._steps = steps or CodecSteps()
        self._skipped = first_step - self._steps.updates_before(first_step)
        self._counted: dict[Purpose, tuple[int, list[int]]] = {}
        """The latest step and the counted tokens of each of its microbatches."""

    def sample(self, step: int, index: int, purpose: Purpose) -> Int32:
        """Return a microbatch, shape [B, T + 1]."""
        if purpose is Purpose.TRAIN and self._steps.scores(step):
            return cast("PairSource", self._source).pairs(
                PairPlan(self._train, self._steps).pairs_of(PassId(step, index))
            )
        if purpose is Purpose.TRAIN:
            return self._source.microbatch(self._steps.batch_of(step) + self._skipped, index)
        return self._source.validation(index % self._train.validation_microbatches)  # a check has each one twice

    def columns(self, step: int, index: int, purpose: Purpose) -> Int32 | None:
        """Return the packed columns of a microbatch's labels, shape [B, T, W], if the run has any."""
        if not self._train.columns:
            return None
        source = cast("ColumnSource", self._source)
        if purpose is Purpose.TRAIN:
            return source.microbatch_columns(self._steps.batch_of(step) + self._skipped, index)[:, 1:]
        return source.validation_columns(index % self._train.validation_microbatches)[:, 1:]

    def counted(self, step: int, purpose: Purpose, index: int = 0) -> int:
        """Return the number of labels of a step, or of a validation, that count; at least 1.

        A lesson's validation has a mean for each set. Its microbatch `index` counts as if all were of that one's set.
        """
        if getattr(self._source, "every_token_counts", False) and not self._train.loss_of_rows:
            validated = self._train.validation_samples * self._train.seq_len
            return positions(self._train, purpose) if purpose is Purpose.TRAIN else validated
        known = self._counted.get(purpose)  # another thread may replace it
        if known is None or known[0] != step:
            samples = (
                self.sample(step, microbatch, purpose) for microbatch in range(_microbatches(self._train, purpose))
            )
            known = self._counted[purpose] = step, [loss_terms(self._train, sample[:, 1:]) for sample in samples]
        if purpose is not Purpose.TRAIN and self._train.teaches:
            sets = self._train.scored_sets
            return max(1, sets * sum(known[1][index % sets :: sets]))
        return max(1, sum(known[1]))

    def places(self, numbers: Sequence[int], purpose: Purpose) -> tuple[str, ...]:
        """Return the files and rows of the samples with these numbers, as far as the source can say that quickly."""
        with suppress(ValueError):  # its store fails, which is reported when samples are read
            if isinstance(self._source, PlacedSource):
                return tuple(filter(None, self._source.places(numbers, held_out=purpose is not Purpose.TRAIN)))
        return ()

    def scale(self, step: int, purpose: Purpose, index: int = 0) -> float:
        """Return the factor for the losses of a step's microbatches; exactly 1 if all tokens count."""
        return positions(self._train, purpose) / self.counted(step, purpose, index)

    def tensors(self, step: int, index: int, purpose: Purpose, dtype: str) -> tuple[Array, ...]:
        """Return what the first stage gets; see `split_labels`. `dtype` is that of token ids on the wire."""
        sample = self.sample(step, index, purpose)
        counted = self.counted(step, purpose, index)
        ids = plain_ids(sample[:, :-1]).astype(dtype)
        columns = self.columns(step, index, purpose)
        if counted == positions(self._train, purpose) and not self._train.teaches and columns is None:
            return ids, sample[:, 1:].astype(dtype)
        tensors = ids, sample[:, 1:].astype(np.int32), np.full(len(sample), counted, np.int32)
        return tensors if columns is None else (*tensors, np.ascontiguousarray(columns))
