"""The linear layers of a mixture's experts, which are computed together as one grouped matmul.

Each expert keeps its own parameter, so checkpoints, optimizers and quantisation see ordinary matrices. The passes see
one operation, torch's `grouped_mm`. It has one kernel for bf16 on GPUs such as the H100, whose host then never waits to
learn each expert's rows, and is a loop in C++ on others. Where it does not apply, each expert's result is written
straight into its rows of the result.

Legend: R rows, E experts, I inputs, O outputs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from sharding.accelerators import accelerator

ALIGNMENT = 16
"""`grouped_mm` needs each row of its operands to begin at a multiple of this many bytes."""
MAX_GROUPS = 1023
"""The most experts for its kernel, which prepares all groups in one block of threads."""


class SortedRows:
    """Says which rows belong to which expert.

    Args:
        experts_R: the expert of each row, in ascending order.
        experts: those that this rank holds, which have all the rows.
    """

    def __init__(self, experts_R: Tensor, experts: range) -> None:
        self.experts_R = experts_R
        numbers_E = torch.arange(experts.start, experts.stop, device=experts_R.device)
        self.ends_E = torch.searchsorted(experts_R, numbers_E, right=True, out_int32=True)
        """The row after each expert's last one."""

    @cached_property
    def counts(self) -> list[int]:
        """The number of rows of each expert. Reading them waits for the device."""
        if self.ends_E.is_meta:  # costs are measured without values, and do not depend on which experts are chosen
            return [len(self.experts_R)] + [0] * (len(self.ends_E) - 1)
        return [end - start for start, end in pairwise([0, *self.ends_E.tolist()])]

    def split(self, *tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Yield each expert's rows of these tensors."""
        return zip(*(tensor.split_with_sizes(self.counts) for tensor in tensors), strict=True)


class GroupedLinear(nn.ModuleList):
    """Linear layers of one shape and without bias, of which each computes its own rows of the input."""

    record: Callable[[Tensor, Tensor, SortedRows], None] | None = None
    """Takes input and output gradient, once `WeightGradients` has set it. Until then torch gets the gradients."""

    def __init__(self, layers: Iterable[nn.Module]) -> None:
        super().__init__(layers)
        self.held = range(len(self))
        """The experts that this rank computes. The weights of the others are empty."""

    def borrowed_parameters(self) -> Iterator[tuple[nn.Module, nn.Parameter]]:
        """Yield this module with each weight, which ZeRO 3 must gather for it, since the layers are never called."""
        return ((self, parameter) for expert in self.held for parameter in self[expert].parameters())

    def weights(self) -> list[Tensor]:
        """Return the weight of each expert that this rank holds."""
        layers: Any = list(self._modules.values())[self.held.start : self.held.stop]
        return [layer._parameters["weight"] for layer in layers]  # ten times as fast as the attribute

    def forward(self, x_RI: Tensor, *, rows: SortedRows) -> Tensor:
        """Return each row times the transposed weight of its expert, [R, O]."""
        weights = self.weights()
        # One weight is enough to make the result need a gradient.
        inputs = weights if self.record is None else weights[:1]
        shaped = _Gradients.apply(x_RI, self, rows, *inputs)
        y_RO: Tensor = _Values.apply(shaped, x_RI.detach(), weights, rows)
        return y_RO


class _Gradients(torch.autograd.Function):
    """Saves a grouped matmul's input and has its backward pass. It returns only the shape; `_Values` adds the values.

    Activation checkpointing stops recomputing at the last saved tensor. Saving first lets it skip a block's last
    matmul.
    """

    @staticmethod
    def forward(ctx: Any, x_RI: Tensor, module: GroupedLinear, rows: SortedRows, *weights: Tensor) -> Tensor:
        ctx.save_for_backward(x_RI)
        ctx.module = module
        ctx.rows = rows
        return x_RI.new_empty(()).expand(len(x_RI), len(weights[0]))

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        x_RI = ctx.saved_tensors[0].detach()
        g_RO = gradients[0].contiguous()
        module = ctx.module
        rows = ctx.rows
        of_weights: Sequence[Tensor | None] = [None]
        if module.record is not None:
            module.record(x_RI, g_RO, rows)
        else:
            of_weights = list(weight_gradients(x_RI, g_RO, rows))
        g_RI = _product(g_RO, module.weights(), rows, is_forward=False) if ctx.needs_input_grad[0] else None
        return g_RI, None, None, *of_weights


class _Values(torch.autograd.Function):
    """Computes the forward matmul, and passes its gradient on to `_Gradients`."""

    @staticmethod
    def forward(ctx: Any, shaped: Tensor, x_RI: Tensor, weights: Sequence[Tensor], rows: SortedRows) -> Tensor:
        return _product(x_RI.contiguous(), weights, rows, is_forward=True)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None, None, None]:
        return gradients[0], None, None, None


def weight_gradients(x_RI: Tensor, g_RO: Tensor, rows: SortedRows) -> Iterator[Tensor]:
    """Yield the gradient of each expert's weight, which is zero without rows."""
    if _has_kernel(x_RI, g_RO.shape[1], rows):
        return iter(_stacked_gradients(x_RI, g_RO, rows).unbind())
    return (g.T @ x for x, g in rows.split(x_RI, g_RO))


def add_weight_gradients(x_RI: Tensor, g_RO: Tensor, rows: SortedRows, sums_EOI: Tensor, to_zero: bool) -> None:
    """Add the gradients of all weights to their sums. With `to_zero`, those count as zero, whatever they hold."""
    if _has_kernel(x_RI, g_RO.shape[1], rows):
        torch.add(_stacked_gradients(x_RI, g_RO, rows), 0.0 if to_zero else sums_EOI, out=sums_EOI)
        return
    factors = g_RO.T.split_with_sizes(rows.counts, 1), x_RI.split_with_sizes(rows.counts)
    for total, count, left, right in zip(sums_EOI.unbind(), rows.counts, *factors, strict=True):
        if not (count or to_zero):
            continue
        if total.dtype is x_RI.dtype:  # the product is never stored
            total.addmm_(left, right, beta=int(not to_zero))
        else:
            torch.add(left @ right, 0.0 if to_zero else total, out=total)


def _stacked_gradients(x_RI: Tensor, g_RO: Tensor, rows: SortedRows) -> Tensor:
    gradients_EOI = nn.functional.grouped_mm(g_RO.T, x_RI.contiguous(), offs=rows.ends_E)
    # On a B200, the kernel leaves any values for an expert without rows (github.com/pytorch/pytorch/issues/172439).
    is_empty_E = rows.ends_E == nn.functional.pad(rows.ends_E[:-1], (1, 0))
    return gradients_EOI.masked_fill_(is_empty_E[:, None, None], 0.0)


def _fits_grouped_mm(x: Tensor, outputs: int) -> bool:
    return len(x) > 0 and not any(width * x.element_size() % ALIGNMENT for width in (x.shape[1], outputs))


def _has_kernel(x: Tensor, outputs: int, rows: SortedRows) -> bool:
    return _fits_grouped_mm(x, outputs) and len(rows.ends_E) <= MAX_GROUPS and accelerator(x.device).groups_products()


def _product(x: Tensor, weights: Sequence[Tensor], rows: SortedRows, *, is_forward: bool) -> Tensor:
    """Multiply each row by its expert's weight, which is transposed in the forward pass."""
    outputs = weights[0].shape[0 if is_forward else 1]
    weights_EOI = None
    if _has_kernel(x, outputs, rows):
        weights_EOI = _as_one_tensor(weights)
        if weights_EOI is None:
            weights_EOI = torch.stack(list(weights))
    elif x.is_cpu and _fits_grouped_mm(x, outputs):  # there it is the loop below in C++, which is not worth a copy
        weights_EOI = _as_one_tensor(weights)
    if weights_EOI is not None:
        return nn.functional.grouped_mm(x, weights_EOI.mT if is_forward else weights_EOI, offs=rows.ends_E)
    y = x.new_empty(len(x), outputs)
    for weight, count, (own, result) in zip(weights, rows.counts, rows.split(x, y), strict=True):
        if count:
            torch.mm(own, weight.T if is_forward else weight, out=result)
    return y


def _as_one_tensor(weights: Sequence[Tensor]) -> Tensor | None:
    """Return a view [E, O, I] of weights that follow each other in memory, as in the flat buffer of ZeRO 1 and 2."""
    first = weights[0]
    start = first.data_ptr()
    stop = start + len(weights) * first.nbytes
    storage = first.untyped_storage()
    if start % ALIGNMENT or stop > storage.data_ptr() + storage.nbytes():
        return None
    if [weight.data_ptr() for weight in weights] != list(range(start, stop, first.nbytes)):
        return None
    return first.as_strided((len(weights), *first.shape), (first.numel(), *first.stride()))
