"""Collects the named sums of a training pass: auxiliary losses, reported values, and the loads of experts.

Layers add to the `PassSums` that is collecting, so none of them has to return more than its output. Outside of a
training pass nothing collects, and the calls do nothing. That also holds when activation checkpointing computes a block
again, which therefore adds nothing twice.

Legend: B batch, T tokens, N all B x T tokens, E experts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from sharding.packed_rows import text_mask
from sharding.plan.named_sums import EXPERT_LOAD, MAX_NAMES, NAME, NO_SUMS, NamedSums, WeightedSum, packed_load

_collecting: ContextVar[PassSums | None] = ContextVar("named_sums", default=None)


def add_loss(name: str, loss: Tensor) -> None:
    """Add an auxiliary loss to what the model is trained on. Call it in a block's `forward`.

    `loss` has its weight already. It is a value for each token, [batch, tokens], and then averaged over each row's text
    and over the rows. Or it is a scalar: make that a mean over the rows, because microbatches and ranks divide those.
    `Step.metrics[name]` is its sum over the layers, and `Step.loss` does not include it.
    Raises ValueError for a wrong name or shape.
    """
    if not isinstance(loss, Tensor):
        raise ValueError(f"The auxiliary loss {name!r} must be a tensor, but is a {type(loss).__name__}.")
    _check(name, loss)
    if (sums := _collecting.get()) is not None:
        sums.add_loss(name, loss)


def report(name: str, value: Tensor | float) -> None:
    """Report a scalar. Call it in a block's `forward`, or in a custom loss.

    `Step.metrics[name]` is its mean over the layers and over the step's microbatches. A block may give a value for each
    token instead, [batch, tokens], which is averaged over the step's text. Raises ValueError for a wrong name or shape.
    """
    scalar = torch.as_tensor(value)
    _check(name, scalar)
    if (sums := _collecting.get()) is not None:
        sums.report(name, scalar)


def _check(name: str, scalar: Tensor) -> None:
    if not isinstance(name, str) or not NAME.fullmatch(name) or name.startswith(EXPERT_LOAD):
        raise ValueError(
            f"The name of a metric begins with a letter, has up to 64 letters, digits and `_./-`, and is not one of "
            f"Tessera's, unlike {name!r}."
        )
    sums = _collecting.get()
    # Only a pass that collects knows its tokens.
    may_be_of_tokens = scalar.ndim <= 2 if sums is None else sums.is_of_tokens(scalar)
    if scalar.numel() != 1 and not may_be_of_tokens:
        raise ValueError(
            f"The metric {name!r} must be one number, or in a block one for each token, but has the shape "
            f"{list(scalar.shape)}."
        )


def collecting_sums() -> PassSums | None:
    """Return the sums of the training pass that is being computed; None outside of one."""
    return _collecting.get()


class PassSums:
    """The named sums of one rank's rows of a training microbatch.

    One object serves one microbatch, in this order:

    1. `StagePasses` enters `collecting` for the forward pass. Inside it, `BlockRunner` enters `inside_block`, and a
       custom loss `inside_loss`. These set the weights of what `add_loss` and `report` get meanwhile.
    2. The stage's module calls `attached`, which ties the auxiliary losses to its output's backward pass.
    3. After the backward pass, the engine calls `read`, and the result goes into the replica's report.

    Args:
        labels_BT: the labels of these rows.
        microbatches: the number of microbatches in the step, whose mean is trained on.
        share: the part of the microbatch's tokens that this rank computes.
        sum_over_ranks: replaces a tensor by its sum over the ranks that have the microbatch's tokens.
        tokens: the range of each row that this rank computes.
    """

    def __init__(
        self,
        labels_BT: npt.NDArray[Any] | None,
        microbatches: int,
        share: float = 1.0,
        sum_over_ranks: Callable[[Tensor], object] = lambda tensor: None,
        tokens: slice = slice(None),
    ) -> None:
        self._tokens = tokens
        self._labels_BT = labels_BT
        self._microbatches = microbatches
        self.share = share
        self.sum_over_ranks = sum_over_ranks
        self._tokens_of_loss = 0
        """While a custom loss is computed, the number of tokens that it has got."""
        self._part = 1.0
        """While a block computes one document alone, its share of these rows' tokens."""
        self._weights_BT: Tensor | None = None
        """While a block computes, the weight of each of its tokens in a loss; 0 for padding."""
        self._clear()

    def _clear(self) -> None:
        self._unattached: list[tuple[Tensor, Tensor | float]] = []
        """Losses with their weights, for one number or for each token."""
        self._losses: dict[str, list[Tensor]] = {}
        self._values: dict[str, list[tuple[Tensor, Tensor | float]]] = {}
        self._loads: dict[int, Tensor] = {}

    @contextmanager
    def collecting(self) -> Iterator[None]:
        """Collect the sums of a forward pass. They replace those of an earlier pass of the same microbatch."""
        self._clear()
        with _collecting.set(self):
            yield

    @contextmanager
    def inside_loss(self, tokens: int) -> Iterator[None]:
        """Weigh reported values by the tokens that a custom loss gets meanwhile, as its chunks differ in size."""
        self._tokens_of_loss = tokens
        try:
            yield
        finally:
            self._tokens_of_loss = 0

    @contextmanager
    def inside_block(self, weights_BT: Tensor, part: float = 1.0) -> Iterator[None]:
        """Accept a block's values for each token in this context, with these weights. `part` is their share of all."""
        self._weights_BT = weights_BT
        self._part = part
        try:
            yield
        finally:
            self._weights_BT = None
            self._part = 1.0

    def is_of_tokens(self, value: Tensor) -> bool:
        """Whether a tensor has a value for each token of the block that computes."""
        weights_BT = self._weights_BT
        return weights_BT is not None and value.shape in (weights_BT.shape, (weights_BT.numel(),))

    def real_tokens(self) -> npt.NDArray[np.bool_] | None:
        """Return which of the N tokens are no padding; None if all are."""
        text_BT = None if self._labels_BT is None else text_mask(self._labels_BT)
        return None if text_BT is None else text_BT[:, self._tokens].flatten()

    def _of_text(self, value: Tensor) -> tuple[Tensor, Tensor]:
        """Return a value for each token with zeros for padding, whose own may be NaN, and the tokens' weights."""
        assert self._weights_BT is not None
        return value.float().reshape(self._weights_BT.shape).where(self._weights_BT > 0, 0), self._weights_BT

    def add_loss(self, name: str, loss: Tensor) -> None:
        """See the function of this name."""
        if self._tokens_of_loss:
            raise ValueError(f"A custom loss cannot add the loss {name!r}: add it to the result, and `report` it.")
        self._check_room(name, self._losses)
        # Autograd must save nothing here, because a block that is computed again does not collect.
        weights: Tensor | float = self._part
        if self.is_of_tokens(loss):
            values_BT, weights_BT = self._of_text(loss.detach())
            total = (values_BT * weights_BT).sum()
            weights = weights_BT.reshape(loss.shape)
        else:
            total = loss.detach().float().reshape(()) * self._part
        self._losses.setdefault(name, []).append(total)
        if loss.requires_grad:
            self._unattached.append((loss.float(), weights))

    def report(self, name: str, value: Tensor) -> None:
        """See the function of this name."""
        self._check_room(name, self._values)
        if self.is_of_tokens(value):
            values_BT, weights_BT = self._of_text(value.detach())
            count = weights_BT.count_nonzero()
            self._values.setdefault(name, []).append((values_BT.sum() / count.clamp(min=1), count))
            return
        # A copy, since the value may be a view of a parameter that is changed or released before it is read.
        scalar = value.detach().to(torch.float32, copy=True).reshape(())
        self._values.setdefault(name, []).append((scalar, self._tokens_of_loss or self.share * self._part))

    def _check_room(self, name: str, own: dict[str, Any]) -> None:
        """Raise ValueError if a new name is in use for the other kind of metric, or exceeds the limit of names."""
        if name in own:
            return
        if name in self._losses or name in self._values:
            raise ValueError(f"{name!r} is the name of both an auxiliary loss and a reported value. Rename one.")
        if len(self._losses) + len(self._values) >= MAX_NAMES:
            raise ValueError(f"A run has at most {MAX_NAMES} metrics of its own, and {name!r} is one more.")

    def add_load(self, layer: int, tokens_E: Tensor) -> None:
        """Note how many of this rank's tokens each expert of a layer has got."""
        self._loads[layer] = tokens_E

    def attached(self, y: Tensor) -> Tensor:
        """Return a stage's output, with a backward pass that also differentiates the losses added so far.

        So everybody who runs a backward pass from it trains on them: the engine, a check of its work, the reference.
        """
        losses = self._unattached
        self._unattached = []
        if not losses:
            return y
        gradients = [torch.full_like(loss, self.share / self._microbatches) * weights for loss, weights in losses]
        output: Tensor = _WithLosses.apply(y, gradients, *(loss for loss, _ in losses))
        return output

    def read(self) -> NamedSums:
        """Return the sums. It waits for the device, unless there are none."""
        if not (self._losses or self._values or self._loads):
            return NO_SUMS
        losses = {
            name: WeightedSum(self.share * sum(_floats(terms)), self.share) for name, terms in self._losses.items()
        }
        values = {}
        for name, reported in self._values.items():
            scalars, weights = zip(*reported, strict=True)
            if any(isinstance(weight, Tensor) for weight in weights):
                weights = tuple(_floats([torch.as_tensor(weight).float() for weight in weights]))
            values[name] = WeightedSum(float(np.dot(_floats(scalars), weights)), float(sum(weights)))
        loads = {}
        if self._loads:
            ends = np.cumsum([len(load) for load in self._loads.values()])
            pieces = np.split(torch.cat(list(self._loads.values())).cpu().numpy(), ends[:-1])
            loads = dict(zip(self._loads, map(packed_load, pieces), strict=True))
        return NamedSums(losses, values, loads)


def _floats(scalars: list[Tensor] | tuple[Tensor, ...]) -> list[float]:
    """Read scalars with one wait for their device."""
    return torch.stack([scalar.to(scalars[0].device) for scalar in scalars]).tolist()


class _WithLosses(torch.autograd.Function):
    """Returns its first argument. Each loss gets a constant gradient, whatever that of the result is."""

    @staticmethod
    def forward(ctx: Any, y: Tensor, gradients: list[Tensor], *losses: Tensor) -> Tensor:
        ctx.gradients = gradients
        return y.detach()  # a view would keep its base on the GPU while `HostStash` has the values

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return gradients[0], None, *ctx.gradients
