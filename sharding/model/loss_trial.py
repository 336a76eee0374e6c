"""Tries a custom loss before a run: it needs a gradient, and a result that is the same however a step is divided.

A step is divided into microbatches, ranks and chunks, and any of them may be computed twice. So the trial calls the
user's function on random logits, whole and in chunks, and compares. It also finds out whether the loss has a value for
each token or for each row.

Legend: N tokens, V vocabulary, W packed columns.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from sharding.columns import COMPUTED, LOGITS, LOGPROBS, packed
from sharding.model.custom_loss import Array, CustomLoss, MicrobatchLoss
from sharding.model.named_sums import PassSums
from sharding.parts import PartError, find_part
from sharding.train_config import TrainConfig

TRIED_VOCABULARY = 256
"""The size of the vocabulary, if the data have not decided it yet. It grows if the loss names a larger id."""
LARGEST_VOCABULARY = 1 << 19
ROWS = (1, 2, 3)
"""The lengths of the first rows. All further tokens of a trial are one more row."""
FURTHER_TOKENS = 26
ENDS = 52
"""This many ids at each end of the vocabulary are tried, since special tokens are there."""
MOST_NAMED_IDS = 256


def with_tried_loss(train: TrainConfig, vocab_size: int) -> TrainConfig:
    """Try the custom loss, and return the settings with `loss_hash` and `loss_of_rows`. Raises PartError if it fails.

    *Columns* are further values for each token, which the data supply. Until their dtypes are known, a loss that asks
    for them cannot be tried, and only gets its hash.

    The loss is first tried as one that returns a value for each token. If that fails and it asks for the rows' lengths,
    it is tried again as one that returns a value for each row.
    """
    train = replace(train, loss_hash=find_part("loss", train.loss, train.loss_hash or None).source_hash)
    loss = CustomLoss(replace(train, z_loss=0.0, loss_of_rows=False))
    if LOGITS not in loss.arguments and LOGPROBS not in loss.arguments:
        raise PartError(
            f"The loss {train.loss!r} gets its arguments by name, so one has to be `logits` or `logprobs`, but they "
            f"are {', '.join(loss.arguments)}."
        )
    if {name for name in loss.arguments if name not in COMPUTED} - {column.name for column in loss.columns}:
        return train
    try:
        _check(loss, vocab_size)
    except PartError as as_tokens:
        if not loss.needs_rows:
            raise
        try:
            _check(CustomLoss(replace(loss.train, loss_of_rows=True)), vocab_size)
        except PartError as as_rows:
            # If the result has the wrong shape for one of the two, the other one's message has the cause.
            raise (as_rows if "but returns" in str(as_tokens) else as_tokens) from None
        return replace(train, loss_of_rows=True)
    return replace(train, loss_of_rows=False)


def _check(loss: CustomLoss, vocab_size: int) -> None:
    """Raise PartError unless the loss has a gradient, is repeatable, and does not depend on the chunks."""
    name = f"The loss {loss.train.loss!r}"
    first = _Rows.drawn(loss, vocab_size or TRIED_VOCABULARY, ())
    with _NamedIds(vocab_size or LARGEST_VOCABULARY) as named:
        total, gradient = first.result(loss)
    # Drawn values may lie outside of what a column means, such as a log-probability above 0.
    if gradient is None or not (total.isfinite() or loss.columns):
        raise PartError(f"{name} must return a finite value that has a gradient for the logits.")
    if not torch.allclose(total, first.result(loss)[0], rtol=0, atol=0, equal_nan=True):
        raise PartError(f"{name} draws random numbers or keeps a state, but a repeated microbatch must give the same.")

    vocab_size = vocab_size or max(TRIED_VOCABULARY, 1 + max(named.ids, default=0))
    ends = {*range(min(ENDS, vocab_size)), *range(max(0, vocab_size - ENDS), vocab_size)}
    ids = sorted(ends.union(sorted(named.ids)[:MOST_NAMED_IDS]))
    for start in range(0, len(ids), FURTHER_TOKENS):
        if not _Rows.drawn(loss, vocab_size, ids[start : start + FURTHER_TOKENS]).adds_up(loss):
            each = "each token's or each row's" if loss.needs_rows else "each token's"
            raise PartError(
                f"{name} must return {each} loss or their mean, since it gets a step in chunks, but its result "
                'depends on the chunks. Use reduction="none", and do not divide by a sum over the tokens.'
            )


@dataclass(frozen=True)
class _Rows:
    """Rows of unequal lengths, with drawn logits and columns."""

    logits: Tensor
    labels: Array
    columns: Array | None
    lengths: tuple[int, ...]

    @classmethod
    def drawn(cls, loss: CustomLoss, vocab_size: int, ids: Sequence[int]) -> _Rows:
        """Return the rows of `ROWS`, and one with these labels."""
        # The seed is 0 without ids, and else differs for each group of them.
        random = np.random.default_rng(len(ids) and ids[0] + 1)
        labels_N = np.array([*random.integers(vocab_size, size=sum(ROWS)), *ids])
        lengths = (*ROWS, len(ids)) if ids else ROWS
        logits_NV = torch.from_numpy(random.standard_normal((len(labels_N), vocab_size), np.float32))
        # A very wrong and a very sure prediction show a mean that leaves out a single token, or the easy ones.
        logits_NV[0, labels_N[0]] -= 12
        logits_NV[1, labels_N[1]] += 20
        values = {}
        for column in loss.columns:
            shape = (len(lengths), column.width) if column.width else (len(lengths),)
            of_rows = random.integers(2, size=shape) if column.is_integer else random.uniform(0.1, 0.9, shape)
            values[column.name] = np.repeat(of_rows, lengths, axis=0)
        return cls(logits_NV, labels_N, packed(loss.columns, values) if values else None, lengths)

    def result(self, loss: CustomLoss, chunk_tokens: int = 1 << 30) -> tuple[Tensor, Tensor | None]:
        """Return the sum of the losses, and its gradient for the logits. Raises PartError."""
        counts_BT = np.arange(max(self.lengths)) < np.array(self.lengths)[:, None]
        labels_BT = np.full(counts_BT.shape, -1)
        labels_BT[counts_BT] = self.labels
        columns_BTW = None
        if self.columns is not None:
            columns_BTW = np.zeros((*counts_BT.shape, self.columns.shape[1]), np.int32)
            columns_BTW[counts_BT] = self.columns
        microbatch = MicrobatchLoss(loss, labels_BT, columns_BTW, "cpu")
        logits_NV = self.logits.detach().requires_grad_()
        try:
            with PassSums(labels_BT, 1).collecting(), torch.enable_grad():
                totals = [
                    microbatch.of_logits(chunk, logits_NV[chunk.tokens] * 1)
                    for chunk in microbatch.chunks(chunk_tokens)
                ]
                total = torch.stack(totals).sum()
                gradient = torch.autograd.grad(total, logits_NV, allow_unused=True)[0] if total.requires_grad else None
        except PartError:
            raise
        except Exception as error:  # whatever the user's code raises
            shape = list(logits_NV.shape)
            raise PartError(f"The loss {loss.train.loss!r} fails on logits of {shape}: {error!r}") from error
        return total.detach(), gradient

    def adds_up(self, loss: CustomLoss) -> bool:
        """Whether small chunks give the result of the whole, as far as that is finite."""
        total, gradient = self.result(loss)
        in_chunks, gradient_in_chunks = self.result(loss, sum(ROWS) - 1)
        if not total.isfinite() or gradient is None:
            return True
        if gradient_in_chunks is None or not torch.isclose(total, in_chunks, rtol=1e-4, atol=1e-5):
            return False
        return not (gradient - gradient_in_chunks).norm() > 1e-3 * gradient.norm()


class _NamedIds(TorchFunctionMode):
    """Collects the token ids that a loss gives to torch, such as an `ignore_index`. It may treat them differently."""

    def __init__(self, vocab_size: int) -> None:
        super().__init__()
        self._vocab_size = vocab_size
        self.ids: set[int] = set()

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        for leaf in tree_leaves((args, kwargs)):
            is_few_ids = isinstance(leaf, Tensor) and leaf.dtype in (torch.int32, torch.int64) and leaf.numel() <= 4096
            values = leaf.flatten().tolist() if is_few_ids else [leaf]
            self.ids.update(value for value in values if type(value) is int and 0 <= value < self._vocab_size)
        return func(*args, **(kwargs or {}))
