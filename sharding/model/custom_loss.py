"""A user's loss, `train.loss`, which takes the place of the cross-entropy.

Legend: B batch, T tokens, n the tokens of a chunk, c those of them that count, V vocabulary.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from sharding.model.loss import z_term
from sharding.model.named_sums import PassSums, collecting_sums
from sharding.parts import PartError, find_part, load_part
from sharding.train_config import TrainConfig

TRIED_TOKENS = 6
TRIED_VOCABULARY = 256
"""The size of the trial, if the data have not decided the vocabulary yet."""


class CustomLoss:
    """Calls the registered function of a run. Raises PartError."""

    def __init__(self, train: TrainConfig) -> None:
        self._name = train.loss
        self._function = load_part("loss", train.loss, train.loss_hash)
        self._options = train.loss_options
        self._z_loss = train.z_loss

    def total(self, logits_nV: Tensor, labels_n: Tensor) -> Tensor:
        """Return the sum of the losses of the tokens that count, in fp32. A negative label does not count."""
        counts_n = labels_n >= 0
        labels_c = labels_n[counts_n]
        logits_cV = (logits_nV if len(labels_c) == len(labels_n) else logits_nV[counts_n]).float()
        if not len(labels_c):
            return logits_cV.sum()
        sums = collecting_sums()
        with nullcontext() if sums is None else sums.inside_loss(len(labels_c)):
            losses = self._function(logits_cV, labels_c, **self._options)
        if not isinstance(losses, Tensor) or losses.shape not in ((), labels_c.shape):
            found = f"the shape {list(losses.shape)}" if isinstance(losses, Tensor) else f"a {type(losses).__name__}"
            raise PartError(
                f"The loss {self._name!r} must return each token's loss or their mean, but returns {found}."
            )
        total = losses.float().sum() if losses.ndim else losses.float() * len(labels_c)
        if self._z_loss and logits_cV.requires_grad:
            total = total + z_term(logits_cV, labels_c, self._z_loss).sum()
        return total

    def mean(self, logits_BTV: Tensor, labels_BT: Tensor) -> Tensor:
        """Return what takes the place of `mean_cross_entropy`."""
        return self.total(logits_BTV.flatten(0, 1), labels_BT.flatten()) / labels_BT.numel()


def with_tried_loss(train: TrainConfig, vocab_size: int) -> TrainConfig:
    """Return the settings with the hash of their custom loss. Raises PartError for one that a run cannot compute."""
    train = replace(train, loss_hash=find_part("loss", train.loss, train.loss_hash or None).source_hash)
    loss = CustomLoss(replace(train, z_loss=0.0))
    name = f"The loss {train.loss!r}"
    generator = torch.Generator().manual_seed(0)
    logits_nV = torch.randn(TRIED_TOKENS, vocab_size or TRIED_VOCABULARY, generator=generator, requires_grad=True)
    labels_n = torch.randint(logits_nV.shape[1], (TRIED_TOKENS,), generator=generator)
    try:
        with PassSums(np.zeros((1, 1)), 1).collecting(), torch.enable_grad():
            whole, again = (loss.total(logits_nV * 1, labels_n) for _ in range(2))
            in_chunks = loss.total(logits_nV[:2] * 1, labels_n[:2]) + loss.total(logits_nV[2:] * 1, labels_n[2:])
    except PartError:
        raise
    except Exception as error:  # whatever the user's code raises
        raise PartError(f"{name} fails on logits of {list(logits_nV.shape)}: {error!r}") from error
    if not whole.requires_grad or not whole.isfinite():
        raise PartError(f"{name} must return a finite value that has a gradient for the logits.")
    if whole != again:
        raise PartError(f"{name} draws random numbers or keeps a state, but a repeated microbatch must give the same.")
    if not torch.isclose(whole, in_chunks, rtol=1e-4, atol=1e-5):
        raise PartError(f"{name} must return each token's loss or their mean, since it gets the tokens in chunks.")
    return train
