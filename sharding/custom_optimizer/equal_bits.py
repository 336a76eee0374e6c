"""Runs an ordinary torch optimizer so that its step has the same bits on all machines.

Kernels that multiply and add, such as `lerp` and `addcmul`, round once or twice depending on the processor, and sums
add their terms in any order. Here such operations are replaced by correctly rounded ones in a fixed order, as the
built-in optimizers spell them out (`sharding.optimizers.reproducible`). Any other operation is refused.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from sharding.optimizers.exact_products import precise_product
from sharding.optimizers.reproducible import square_root
from sharding.parts import PartError

EXACT = frozenset(
    {
        *("mul", "neg", "abs", "sign", "sgn", "reciprocal", "copysign", "round", "floor", "ceil", "trunc"),
        *("clamp", "clamp_min", "clamp_max", "maximum", "minimum", "max", "min", "amax", "amin", "any", "all"),
        *("eq", "ne", "lt", "le", "gt", "ge", "equal", "isnan", "isinf", "signbit", "where", "masked_fill"),
        *("logical_and", "logical_or", "logical_not", "bitwise_and", "bitwise_or", "bitwise_not", "nan_to_num"),
        *("copy", "clone", "_to_copy", "_unsafe_view", "_local_scalar_dense", "cat", "stack", "squeeze", "unsqueeze"),
        *("fill", "zero", "zeros", "ones", "full", "empty", "empty_strided", "eye", "scalar_tensor"),
        *("zeros_like", "ones_like", "full_like", "empty_like", "new_zeros", "new_ones", "new_full", "new_empty"),
    }
)
"""The operations that round correctly, or not at all."""


class InexactError(PartError):
    """An optimizer has used an operation that cannot be given equal bits."""

    def __init__(self, operation: str) -> None:
        super().__init__(f"The optimizer's step uses `{operation}`, whose last bits differ between machines.")
        self.operation = operation


def _add(x: Tensor, other: Any, alpha: float = 1) -> Tensor:
    result: Tensor = x + (other if alpha == 1 else other * alpha)
    return result


def _divide(x: Tensor, other: Any, rounding_mode: str | None = None) -> Tensor:
    if rounding_mode is not None and x.is_floating_point():
        raise InexactError(f"div with rounding_mode={rounding_mode}")
    # CUDA would multiply by the reciprocal of a Python number, or of a scalar on the CPU.
    if not isinstance(other, Tensor):
        other = torch.full((), other, dtype=torch.result_type(x, other), device=x.device)
    return torch.div(x, other.to(x.device) if other.ndim == 0 else other, rounding_mode=rounding_mode)


def _root(x: Tensor) -> Tensor:
    wide = x.detach() if x.dtype == torch.float64 else x.detach().float()
    root: Tensor = square_root(wide.reshape(-1)).view(x.shape)
    return root.to(x.dtype) if x.is_floating_point() else root


def _power(x: Any, exponent: Any) -> Tensor:
    if all(not isinstance(side, Tensor) or side.ndim == 0 for side in (x, exponent)):  # a bias correction
        like = x if isinstance(x, Tensor) else exponent
        return torch.full((), float(x) ** float(exponent), dtype=torch.result_type(x, exponent), device=like.device)
    if isinstance(exponent, Tensor) or abs(exponent) not in (0.5, 1, 2):
        raise InexactError("pow")
    powers: dict[float, Callable[[Tensor], Tensor]] = {0.5: _root, 1: torch.clone, 2: lambda base: base * base}
    result = powers[abs(exponent)](x)
    return result.reciprocal() if exponent < 0 else result


def _sum(x: Tensor, dim: Sequence[int] | None = None, keepdim: bool = False, dtype: Any = None) -> Tensor:
    """Add the second half of the terms to the first, until one is left."""
    if not x.is_floating_point() or x.ndim == 0 or x.numel() == 0:
        return x.sum(list(dim or ()), keepdim, dtype=dtype)
    summed = sorted({axis % x.ndim for axis in dim or range(x.ndim)})
    terms = x.to(dtype or x.dtype).movedim(summed, list(range(len(summed)))).flatten(0, len(summed) - 1)
    while len(terms) > 1:
        half = len(terms) // 2
        terms = torch.cat((terms[:half] + terms[half : 2 * half], terms[2 * half :]))
    kept = [1 if axis in summed else size for axis, size in enumerate(x.shape)]
    return terms[0].reshape(kept if keepdim else terms.shape[1:]).clone()


def _mean(x: Tensor, dim: Sequence[int] | None = None, keepdim: bool = False, dtype: Any = None) -> Tensor:
    total = _sum(x, dim, keepdim, dtype)
    return _divide(total, x.numel() // max(1, total.numel()))


def _norm(
    x: Tensor, ord: float = 2, dim: Sequence[int] | None = None, keepdim: bool = False, dtype: Any = None
) -> Tensor:
    if ord == 1:
        return _sum(x.abs(), dim, keepdim, dtype)
    if ord != 2:
        raise InexactError(f"norm of order {ord}")
    return _root(_sum(x * x, dim, keepdim, dtype))


def _product(a: Tensor, b: Tensor) -> Tensor:
    return precise_product(a.double(), b.double()).add_(0.0).to(a.dtype)  # the sign of a zero depends on the order


REPLACED: dict[str, Callable[..., Tensor]] = {
    "add": _add,
    "sub": lambda x, other, alpha=1: _add(x, other, -alpha),
    "rsub": lambda x, other, alpha=1: _add(x * -alpha, other),
    "div": _divide,
    "lerp": lambda x, end, weight: x + (end - x) * weight,
    "addcmul": lambda x, a, b, value=1: _add(x, a * b, value),
    "addcdiv": lambda x, a, b, value=1: _add(x, _divide(a, b), value),
    "sqrt": _root,
    "rsqrt": lambda x: _root(x).reciprocal(),
    "pow": _power,
    "sum": _sum,
    "mean": _mean,
    "linalg_vector_norm": _norm,
    "mm": _product,
    "addmm": lambda x, a, b, beta=1, alpha=1: _add(x * beta, _product(a, b), alpha),
}


class EqualBits(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Within this context, torch computes the same bits on all machines, or raises InexactError."""

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # or the first operation would import torch's compiler

    def __torch_dispatch__(self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        named = dict(kwargs or {})
        spelled: str = func.overloadpacket.__name__
        operation = spelled.removesuffix("_")
        if operation in EXACT or func.is_view or func.namespace == "profiler":
            return func(*args, **named)
        if operation not in REPLACED:
            raise InexactError(operation.lstrip("_"))
        target = args[0] if spelled.endswith("_") else named.pop("out", None)
        result = REPLACED[operation](*args, **named)
        if target is None:
            return result
        return (target if target.numel() else target.resize_(result.shape)).copy_(result)


def give_equal_bits(optimizer: torch.optim.Optimizer) -> None:
    """Let an optimizer take all its steps within `EqualBits`."""
    step = optimizer.step
    for group in optimizer.param_groups:
        group.update({kernel: False for kernel in ("foreach", "fused") if kernel in group})

    def exact_step() -> None:
        with EqualBits():  # type: ignore[no-untyped-call]
            step()

    optimizer.step = exact_step  # type: ignore[assignment]
