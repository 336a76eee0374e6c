"""A user's loss, `train.loss`, which takes the place of the cross-entropy.

The head calls the loss on chunks of tokens, so that the logits of a whole microbatch never exist. A token *counts* if
its label is not negative. *Columns* are further values for each token that the data supply and the loss asks for by
name.

Legend: B batch, T tokens, c those of a microbatch that count, n those of a chunk, V vocabulary, W packed columns.
"""

from __future__ import annotations

import math
from contextlib import nullcontext
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from sharding.accelerators import accelerator
from sharding.columns import LABELS, LOGITS, LOGPROBS, ROW_LENGTHS, columns_of, loss_arguments, places
from sharding.model.loss import z_term
from sharding.model.named_sums import collecting_sums
from sharding.model.not_finite import trace_losses
from sharding.packed_rows import counted_row_lengths
from sharding.part_errors import note_error
from sharding.parts import PartError, load_part
from sharding.train_config import TrainConfig

CALLS_PART = "loss"
"""An exception whose traceback passes through this module is blamed on the user's loss."""
Array = npt.NDArray[Any]


class CustomLoss:
    """The registered function of a run, and what it asks for. Raises PartError."""

    def __init__(self, train: TrainConfig) -> None:
        self.train = train
        self.columns = columns_of(train)
        self._function = load_part("loss", train.loss, train.loss_hash)
        self._by_name = loss_arguments(self._function, train.loss_options)
        self.arguments = self._by_name or (LOGITS, LABELS)
        self.needs_logits = LOGITS in self.arguments or train.z_loss > 0
        """If not, the head computes only each label's log-probability for it."""
        self.needs_rows = ROW_LENGTHS in self.arguments
        """Whether a chunk has to consist of whole rows."""

    def __call__(self, tensors: dict[str, Tensor]) -> object:
        """Call the user's function with the tensors that it asks for."""
        if not self._by_name:
            return self._function(tensors[LOGITS], tensors[LABELS], **self.train.loss_options)
        return self._function(**{name: tensors[name] for name in self._by_name}, **self.train.loss_options)


@dataclass(frozen=True)
class Chunk:
    """The counted tokens with which the function is called at once."""

    tokens: slice
    rows: slice
    """The rows that these tokens make up, if the loss asks for rows."""


def token_chunks(tokens: int, size: int) -> list[Chunk]:
    """Return chunks of `size` tokens, which may end anywhere in a row."""
    return [Chunk(slice(start, start + size), slice(0)) for start in range(0, tokens, size)]


class MicrobatchLoss:
    """A custom loss with the labels and columns of one rank's rows of a microbatch.

    It knows only the tokens that count. They are chosen on the host, so no call waits for the device.

    `Head` picks these tokens with `counted`, divides them into `chunks`, and calls `of_logits` for each chunk, or
    `of_logprobs` if the loss needs no logits. A loss that `needs_rows` gets whole rows, and may return a value for each
    row instead of each token (`train.loss_of_rows`).
    """

    def __init__(self, loss: CustomLoss, labels_BT: Array, columns_BTW: Array | None, device: str) -> None:
        self._loss = loss
        self._device = device
        self.needs_logits = loss.needs_logits
        self.needs_rows = loss.needs_rows
        self.positions = labels_BT.size
        """B x T, by which the sum of the losses is divided."""
        counted_c = np.flatnonzero(labels_BT >= 0)
        self.labels_c = self._on_device(labels_BT.ravel()[counted_c].astype(np.int64))
        self._rows_c = counted_c // labels_BT.shape[-1]
        self._counted_c = None if len(counted_c) == self.positions else self._on_device(counted_c)
        self._row_lengths = counted_row_lengths(labels_BT) if loss.needs_rows else np.zeros(0, np.int64)
        self._columns: dict[str, Tensor] = {}
        for column, place in places(loss.columns):
            assert columns_BTW is not None, "the admission of tensors has checked that"
            values = columns_BTW.reshape(self.positions, -1)[counted_c, place].view(column.dtype)
            tensor = self._on_device(values if column.width else values[:, 0])
            self._columns[column.name] = tensor.long() if column.is_integer else tensor  # as `gather` needs them

    def _on_device(self, values: Array) -> Tensor:
        return torch.from_numpy(values).to(self._device, non_blocking=accelerator(self._device).has_streams)

    def counted(self, x_BTD: Tensor) -> Tensor:
        """Return the values [c, D] of the tokens that count."""
        x_ND = x_BTD.flatten(0, -2)
        return x_ND if self._counted_c is None else x_ND.index_select(0, self._counted_c)

    @property
    def whole(self) -> Chunk:
        """All counted tokens."""
        return Chunk(slice(0, len(self.labels_c)), slice(0, len(self._row_lengths)))

    def chunks(self, size: int) -> list[Chunk]:
        """Return chunks of at most `size` tokens. If the loss asks for rows, a longer row is a chunk of its own."""
        if not self.needs_rows:
            return token_chunks(len(self.labels_c), size)
        starts = [0, *accumulate(self._row_lengths.tolist())]
        first_rows = [0]
        for row in range(1, len(self._row_lengths)):
            if starts[row + 1] - starts[first_rows[-1]] > size:
                first_rows.append(row)
        bounds = pairwise([*first_rows, len(self._row_lengths)])
        return [Chunk(slice(starts[first], starts[end]), slice(first, end)) for first, end in bounds]

    def of_logits(self, chunk: Chunk, logits_nV: Tensor) -> Tensor:
        """Return the sum of a chunk's losses, in fp32. The function may write to the logits."""
        logits_nV = logits_nV.float()
        labels_n = self.labels_c[chunk.tokens]
        computed = {LOGITS: logits_nV}
        if LOGPROBS in self._loss.arguments:
            computed[LOGPROBS] = logits_nV.log_softmax(1).gather(1, labels_n[:, None])[:, 0]
        total = self._total(chunk, computed)
        train = self._loss.train
        if not (train.z_loss and logits_nV.requires_grad):
            return total
        z_n = z_term(logits_nV, labels_n, train.z_loss)
        if train.loss_of_rows:  # a row then weighs as much as a token does otherwise
            lengths = self._row_lengths[chunk.rows]
            z_n = z_n / self._on_device(np.repeat(lengths, lengths))
        return total + z_n.sum()

    def of_logprobs(self, chunk: Chunk, logprobs_n: Tensor) -> Tensor:
        """Return the sum of a chunk's losses from its labels' log-probabilities, unless the loss `needs_logits`."""
        return self._total(chunk, {LOGPROBS: logprobs_n})

    def mean(self, logits_BTV: Tensor) -> Tensor:
        """Return the loss from all logits at once, divided by B x T as in `mean_cross_entropy`."""
        logits_cV = self.counted(logits_BTV)
        if not len(logits_cV):
            return logits_cV.float().sum()
        return self.of_logits(self.whole, logits_cV) / self.positions

    def _total(self, chunk: Chunk, computed: dict[str, Tensor]) -> Tensor:
        """Return `_checked_total`, or NaN if the user's function raises an error that `note_error` takes over."""
        try:
            return self._checked_total(chunk, computed)
        except Exception as error:
            if not note_error(error):
                raise
            return torch.stack([tensor.sum() for tensor in computed.values()]).sum() * math.nan

    def _checked_total(self, chunk: Chunk, computed: dict[str, Tensor]) -> Tensor:
        """Call the user's function on a chunk, check the shape of its result, and return the sum of the losses."""
        # Copies, because a chunk may be computed again, and the function may write to its arguments.
        per_token = {LABELS: self.labels_c, **self._columns}
        tensors = {name: tensor[chunk.tokens].clone() for name, tensor in per_token.items()} | computed
        if self.needs_rows:
            tensors[ROW_LENGTHS] = self._on_device(self._row_lengths[chunk.rows].copy())
        tokens = len(tensors[LABELS])
        sums = collecting_sums()
        with nullcontext() if sums is None else sums.inside_loss(tokens):
            losses = self._loss(tensors)
        train = self._loss.train
        terms = len(tensors[ROW_LENGTHS]) if train.loss_of_rows else tokens
        if not isinstance(losses, Tensor) or losses.shape not in ((), (terms,)):
            actual = f"the shape {list(losses.shape)}" if isinstance(losses, Tensor) else f"a {type(losses).__name__}"
            each = "each token's or each row's" if self.needs_rows else "each token's"
            raise PartError(f"The loss {train.loss!r} must return {each} loss or their mean, but returns {actual}.")
        if losses.shape == (tokens,) and not train.loss_of_rows:
            trace_losses(losses, self._rows_c[chunk.tokens])
        # A scalar is the chunk's mean, so it is multiplied back to a sum.
        return losses.float().sum() if losses.ndim else losses.float() * terms
