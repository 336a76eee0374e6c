"""Linear layers whose weight gradients are computed apart from the backward pass.

The backward pass of a linear layer has two matmuls: the gradient of its input, which the layers before it wait for,
and that of its weight, which is needed at the end of the step. These layers compute only the first, and record what the
second needs. So the gradient of a stage's input can leave before the weight gradients are computed (Qi et al., arXiv
2401.10241), and weight gradients exist one at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from sharding.parallel.fp8 import Fp8Products
from sharding.parallel.frozen import FrozenMatrix
from sharding.parallel.grouped_linear import GroupedLinear, SortedRows, add_weight_gradients, weight_gradients

Key = tuple[int, int]
"""(step, index) of a microbatch."""
HEAD = "head.weight"
"""The name of the head's weight. Its gradient is computed at once: it needs those of all logits, which take more memory
than all other layers."""
MIN_IN_PLACE = 1 << 17
"""A gradient with fewer elements stays in the cache, so adding it in place would save nothing."""
Record = Callable[[Tensor, Tensor], None]
"""Takes input and output gradient of a layer."""


def shared_input(x: Tensor) -> Tensor:
    """Wrap an input that several linear layers read, so that their matmuls add its gradient into one buffer."""
    if torch.compiler.is_compiling() or not (x.requires_grad and torch.is_grad_enabled()):
        return x
    shared: Tensor = _SharedInput.apply(x)
    return shared


class _GradientSum:
    """The gradient of a `shared_input`, as far as its readers have computed it."""

    def __init__(self) -> None:
        self.total_RI: Tensor | None = None

    def add(self, gradient: Tensor, weight_OI: Tensor) -> None:
        """Add a layer's part, given the gradient of its output."""
        gradient_RO = gradient.flatten(0, -2)
        if self.total_RI is None:
            self.total_RI = gradient_RO @ weight_OI
        else:
            self.total_RI.addmm_(gradient_RO, weight_OI)


class _SharedInput(torch.autograd.Function):
    """Returns its input. Readers find the `_GradientSum` at that tensor's `grad_fn`, which runs after all of them."""

    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        ctx.set_materialize_grads(False)
        ctx.gradient_sum = _GradientSum()
        ctx.shape = x.shape
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor | None) -> Tensor | None:
        of_other_readers = gradients[0]  # such as adapters
        total_RI: Tensor | None = ctx.gradient_sum.total_RI
        ctx.gradient_sum.total_RI = None
        if total_RI is None:
            return of_other_readers
        total = total_RI.view(ctx.shape)
        return total if of_other_readers is None else total.add_(of_other_readers)


class _InputGradient(torch.autograd.Function):
    """A linear layer without bias; its backward pass returns the gradient of the input and records the rest.

    Without `computes`, its result has only the shape, and `_LateProduct` supplies the values.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, record: Record, computes: bool) -> Tensor:
        ctx.save_for_backward(x if weight.requires_grad else None, weight)
        ctx.record = record
        ctx.shared = getattr(x.grad_fn, "gradient_sum", None)
        return nn.functional.linear(x, weight) if computes else x.new_empty(()).expand(*x.shape[:-1], len(weight))

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, None, None, None]:
        x, weight = ctx.saved_tensors
        if x is not None:  # a frozen weight has no gradient
            ctx.record(x.detach(), gradients[0])
        if ctx.shared is not None:
            ctx.shared.add(gradients[0], weight)
            return None, None, None, None
        return gradients[0] @ weight if ctx.needs_input_grad[0] else None, None, None, None


class _LateProduct(torch.autograd.Function):
    """Computes a matmul after `_InputGradient` has saved its inputs, which torch does only when a function returns.

    Activation checkpointing stops recomputing a block as soon as its last tensor is saved. Saving the inputs first
    lets it skip the block's last matmul, whose result the backward pass does not need.
    """

    @staticmethod
    def forward(ctx: Any, shaped: Tensor, x: Tensor, weight: Tensor) -> Tensor:
        return nn.functional.linear(x, weight)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None]:
        return gradients[0], None, None


class RecordingLinear(nn.Linear):
    """A linear layer that works as torch's until `WeightGradients` sets `record`."""

    record: Record | None = None
    take: Callable[[Tensor], None] | None = None
    """A function, set with `record`, that takes the weight's gradient if the layer has computed it by itself."""
    defer: Callable[[Callable[[], Tensor]], None] | None = None
    """A function, set with `record`, that takes a function which computes the weight's gradient."""
    fp8: Fp8Products | None = None
    """With `local.dtype=fp8`, this computes the products of `forward` and of its backward pass."""
    may_record = True
    """Whether the layer may record. False in a custom block, which may use the weight in other ways, or not at all."""
    is_recomputed = False
    """Whether activation checkpointing may run the layer again."""
    frozen: FrozenMatrix | None = None
    """With `model.frozen`, this takes the place of the weight, which is empty then."""
    may_quantize = True
    """Whether `model.frozen` may round the weight to fewer than 16 bits."""

    def product(self, x: Tensor) -> Tensor:
        """Return x times the transposed weight, without bias and adapter."""
        return x @ self.weight.T if self.frozen is None else self.frozen(x)

    def input_gradient(self, gradient: Tensor) -> Tensor:
        """Return the gradient of the input of `product` from that of its output."""
        return gradient @ self.weight if self.frozen is None else self.frozen.input_gradient(gradient)

    def forward(self, x: Tensor) -> Tensor:
        """Return x times the transposed weight, plus the bias, whose gradient torch computes."""
        if self.fp8 is not None and x.numel() and self.out_features:
            return self.fp8.linear(self, x) if self.bias is None else self.fp8.linear(self, x) + self.bias
        if self.frozen is not None:
            return self.frozen(x) if self.bias is None else self.frozen(x) + self.bias
        if self.record is None or not torch.is_grad_enabled():
            return super().forward(x)
        y: Tensor = _InputGradient.apply(x, self.weight, self.record, not self.is_recomputed)
        if self.is_recomputed:
            y = _LateProduct.apply(y, x.detach(), self.weight.detach())
        return y if self.bias is None else y + self.bias


class WeightGradients:
    """Computes the weight gradients of a module's linear layers.

    The engine runs each backward pass inside `recording`, and later calls `finish`. During the pass, a layer hands over
    its work in one of three forms: an ordinary layer calls `record` with its input and its output's gradient, an FP8
    layer calls `defer` with a function, and the head's chunked loss calls `take` with the finished gradient.

    Args:
        module: has the layers.
        add: takes each gradient, with the parameter's name.
        at_once: compute each gradient within the backward pass. Deferred ones need inputs and output gradients of all
            layers in memory, which activation checkpointing would save.
        compiled: leave all weight gradients to the backward pass, because torch cannot compile one that records.
        add_product: takes a gradient as two factors instead, if it can add their product without storing it.
        add_stacked: adds the gradients of a `GroupedLinear` in place if it can, as `Accumulator.add_stacked` does.
    """

    def __init__(
        self,
        module: nn.Module,
        add: Callable[[str, Tensor], None],
        *,
        at_once: bool,
        compiled: bool = False,
        add_product: Callable[[str, Tensor, Tensor], None] | None = None,
        add_stacked: Callable[[Sequence[str], Callable[[Tensor, bool], None]], bool] = lambda names, add: False,
    ) -> None:
        parts = [] if compiled else list(module.named_modules())
        self._layers = {
            f"{name}.weight": part for name, part in parts if isinstance(part, RecordingLinear) and part.may_record
        }
        self._add = add
        self._add_product = add_product
        self._add_stacked = add_stacked
        self._at_once = at_once
        self._key: Key | None = None
        """The key of the microbatch whose backward pass runs."""
        self._records: dict[Key, list[Callable[[], None]]] = {}
        for name, layer in self._layers.items():
            layer.record = partial(self._record, name)
            layer.take = partial(self._take, name)
            layer.defer = partial(self._defer, name)
            layer.is_recomputed = getattr(module, "activation_checkpointing", False)
        for name, group in parts:
            if isinstance(group, GroupedLinear):
                group.record = partial(self._record_group, [f"{name}.{index}.weight" for index in group.held])

    def __contains__(self, name: str) -> bool:
        return name in self._layers

    @contextmanager
    def recording(self, key: Key | None) -> Iterator[None]:
        """Record the backward pass in this context under `key`. With None, no weight gradient is computed or kept."""
        self._key = key
        try:
            yield
        finally:
            self._key = None

    def _record(self, name: str, x: Tensor, gradient: Tensor) -> None:
        self._schedule(partial(self._compute, name, x, gradient), at_once=self._at_once or name == HEAD)

    def _defer(self, name: str, compute: Callable[[], Tensor]) -> None:
        self._schedule(lambda: self._add(name, compute()), at_once=self._at_once)

    def _record_group(self, names: Sequence[str], x: Tensor, gradient: Tensor, rows: SortedRows) -> None:
        self._schedule(partial(self._compute_group, names, x, gradient, rows), at_once=self._at_once)

    def _schedule(self, compute: Callable[[], None], *, at_once: bool) -> None:
        if self._key is None:
            return
        if at_once:
            compute()
        else:
            self._records.setdefault(self._key, []).append(compute)

    def _take(self, name: str, gradient: Tensor) -> None:
        if self._key is not None:
            self._add(name, gradient)

    def _compute(self, name: str, x: Tensor, gradient: Tensor) -> None:
        if self._add_product is None or x.shape[-1] * gradient.shape[-1] < MIN_IN_PLACE:
            self._add(name, weight_gradient(x, gradient))
        else:
            self._add_product(name, gradient.flatten(0, -2).T, x.flatten(0, -2))

    def _compute_group(self, names: Sequence[str], x: Tensor, gradient: Tensor, rows: SortedRows) -> None:
        """Add the gradient of each expert's weight.

        Data parallel ranks add each gradient together, so an expert without rows gets one, too.
        """
        if self._add_stacked(names, partial(add_weight_gradients, x, gradient, rows)):
            return
        for name, of_weight in zip(names, weight_gradients(x, gradient, rows), strict=True):
            self._add(name, of_weight)

    def finish(self, key: Key | None = None) -> None:
        """Compute the gradients of one microbatch, or of all, in the order of the backward passes."""
        keys = list(self._records) if key is None else [key]
        for microbatch in keys:
            records = self._records.pop(microbatch, [])
            while records:
                records.pop(0)()

    def clear(self) -> None:
        """Drop what was recorded."""
        self._records.clear()


def weight_gradient(x: Tensor, gradient: Tensor) -> Tensor:
    """Return the gradient of a weight."""
    return gradient.flatten(0, -2).T @ x.flatten(0, -2)
