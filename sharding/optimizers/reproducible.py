"""Updates of SGD, AdamW and Muon that have the same bits on all machines.

torch's own optimizers use `lerp`, `addcmul`, `addcdiv` and `add(alpha=...)`. Their kernels multiply and add in one
rounding or in two, depending on the CPU, the size of the tensor and the build. These use only operations that
IEEE 754 rounds correctly, one at a time: addition, multiplication, division and square root. Factors are computed in
float64. So replicas on dissimilar machines, which apply the same averaged gradient, keep equal parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import torch
from torch import Tensor

from sharding.optimizers.host_kernels import host_kernels

CHUNK = {"cpu": 1 << 15, "cuda": 1 << 22}
"""Elements that are updated at once. Larger chunks take more temporary memory and, on a CPU, leave its cache."""
PER_THREAD = 1 << 18
"""Elements for which it pays to start a thread."""
Values = Any
"""A chunk: a numpy array on the CPU, whose operations start faster than torch's, and else a tensor."""


class UpdateRule:
    """How the elements of a parameter are updated."""

    kinds: tuple[str, ...] = ()
    """Names of the state that exists for each element."""
    writes_gradient = True
    """Whether `update` needs a copy of the gradient."""

    def factors(self, group: dict[str, Any], state: dict[str, Any]) -> tuple[float, ...]:
        """Return the factors of this step for one parameter, and count the step where they depend on it."""
        raise NotImplementedError

    def update(self, *values: Any, **named: Any) -> None:
        """Update a chunk in place. It takes `parameter`, `gradient`, `spare`, the state of each kind, and the factors.

        It allocates nothing, and may write to `gradient` and `spare`.
        """
        raise NotImplementedError

    def update_compiled(self, kernels: Any, factors: Sequence[float], scale: float, arrays: Sequence[Values]) -> bool:
        """Update whole arrays with a loop of `host_loops`, if the rule has one, and return whether it has.

        The arrays are the parameter, the gradient, which is multiplied by `scale`, and the state of each kind.
        """
        return False


class ReproducibleOptimizer(torch.optim.Optimizer):
    """Updates the parameters of each group by the group's `rule`, in chunks.

    Args:
        groups: each has `params`, `rule`, `weight_decay`, and the settings that its rule needs.
        lr: learning rate of all groups.
    """

    allocate: Callable[[Tensor], Tensor] = staticmethod(torch.zeros_like)
    """Makes the state of a parameter, with the same shape."""

    def __init__(self, groups: list[dict[str, Any]], lr: float) -> None:
        super().__init__(groups, {"lr": lr})

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Update all parameters that have a gradient."""
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    rule = group["rule"]
                    factors = self.begin_step(parameter, group)
                    state = [self.state[parameter][kind] for kind in rule.kinds]
                    update_elements(rule, factors, parameter, parameter.grad, state, threads=torch.get_num_threads())

    def begin_step(self, parameter: Tensor, group: dict[str, Any]) -> tuple[float, ...]:
        """Return the factors of a parameter's next update, which is counted. Its state exists afterwards."""
        rule: UpdateRule = group["rule"]
        state: dict[str, Any] = self.state[parameter]
        for kind in rule.kinds:
            if kind not in state:
                state[kind] = self.allocate(parameter)
        return rule.factors(group, state)


def update_elements(
    rule: UpdateRule,
    factors: Sequence[float],
    parameter: Tensor,
    gradient: Tensor,
    state: Sequence[Tensor],
    scale: float = 1.0,
    threads: int = 1,
) -> None:
    """Update a parameter, or a part of it, and its state with `scale` times a gradient, which is only read.

    All operations of a chunk work in the CPU's cache, so each element passes the memory's bus once.
    """
    flat = [tensor.detach().view(-1) for tensor in (parameter, gradient, *state)]
    if not parameter.is_cpu:
        _update_chunks(rule, factors, scale, flat, CHUNK["cuda"])
        return

    kernels = host_kernels(parameter) if all(tensor.dtype is torch.float32 for tensor in flat) else None

    def update(arrays: Sequence[Values]) -> None:
        if kernels is not None and rule.update_compiled(kernels, factors, scale, arrays):
            return
        with np.errstate(all="ignore"):  # as torch
            _update_chunks(rule, factors, scale, arrays, CHUNK["cpu"])

    whole = [tensor.numpy() for tensor in flat]
    parts = min(threads, parameter.numel() // PER_THREAD)
    if parts <= 1:
        update(whole)
        return
    with ThreadPoolExecutor(parts) as pool:
        list(pool.map(update, zip(*(np.array_split(array, parts) for array in whole), strict=True)))


def _update_chunks(rule: UpdateRule, factors: Sequence[float], scale: float, flat: Sequence[Values], size: int) -> None:
    """Apply a rule chunk by chunk, with two reused buffers: one for the scaled gradient, and one for the rule."""
    library = _library(flat[0])
    buffers = [library.empty_like(flat[0][:size]) for _ in range(2)]
    for begin in range(0, len(flat[0]), size):
        parameter, gradient, *state = (values[begin : begin + size] for values in flat)
        scaled, spare = (values[: len(parameter)] for values in buffers)
        if scale != 1 or rule.writes_gradient:
            gradient = library.multiply(gradient, scale, out=scaled)
        rule.update(parameter, gradient, spare, *state, *factors)


def _library(values: Values) -> Any:
    return np if isinstance(values, np.ndarray) else torch


def chunks(*tensors: Tensor) -> Iterator[list[Tensor]]:
    """Yield the tensors chunk by chunk: a list with a view of the same elements of each."""
    flat = [tensor.view(-1) for tensor in tensors]
    size = CHUNK.get(flat[0].device.type, CHUNK["cuda"])
    for begin in range(0, len(flat[0]), size):
        yield [values[begin : begin + size] for values in flat]


def square_root(tensor: Values, out: Values = None) -> Values:
    """Return the correctly rounded square root of each element.

    On a CPU, torch calls MKL, whose last bit can differ from run to run; numpy uses the CPU's instruction.
    """
    if isinstance(tensor, Tensor) and tensor.is_cpu:
        return torch.from_numpy(np.sqrt(tensor.numpy(), out=None if out is None else out.numpy()))
    return _library(tensor).sqrt(tensor, out=out)


class SGD(UpdateRule):
    """Plain SGD; the weight decay is added to the gradient, as torch does."""

    def factors(self, group: dict[str, Any], state: dict[str, Any]) -> tuple[float, ...]:
        return group["lr"], group["weight_decay"], group["momentum"]

    def update(self, parameter: Values, gradient: Values, spare: Values, *others: Any) -> None:
        lr, decay, _ = others
        if decay:
            gradient += _library(spare).multiply(parameter, decay, out=spare)
        gradient *= lr
        parameter -= gradient


class MomentumSGD(SGD):
    """SGD with momentum (Sutskever et al. 2013), in torch's form: the learning rate is not part of the momentum."""

    kinds = ("momentum_buffer",)

    def update(self, parameter: Values, gradient: Values, spare: Values, *others: Any) -> None:
        buffer, lr, decay, momentum = others
        multiply = _library(spare).multiply
        if decay:
            gradient += multiply(parameter, decay, out=spare)
        buffer *= momentum
        buffer += gradient
        parameter -= multiply(buffer, lr, out=spare)


class AdamW(UpdateRule):
    """AdamW (Loshchilov & Hutter, arXiv 1711.05101) with torch's bias correction and names of the state."""

    kinds = ("exp_avg", "exp_avg_sq")

    def factors(self, group: dict[str, Any], state: dict[str, Any]) -> tuple[float, ...]:
        step = float(state.get("step", 0.0)) + 1.0
        state["step"] = torch.tensor(step)
        beta1, beta2 = group["betas"]
        # `rate` and `scale` have the bias corrections of the two moments. The last factor, `kept`, is the weight decay.
        rate = group["lr"] / (1.0 - beta1**step)
        scale = 1.0 / math.sqrt(1.0 - beta2**step)
        return beta1, beta2, rate, scale, group["eps"], 1.0 - group["lr"] * group["weight_decay"]

    def update(self, parameter: Values, gradient: Values, spare: Values, *others: Any) -> None:
        mean, square, beta1, beta2, rate, scale, eps, kept = others
        library = _library(spare)
        mean *= beta1
        mean += library.multiply(gradient, 1.0 - beta1, out=spare)
        gradient *= gradient
        gradient *= 1.0 - beta2
        square *= beta2
        square += gradient
        denominator = square_root(square, out=gradient)
        denominator *= scale
        denominator += eps
        change = library.divide(mean, denominator, out=spare)
        change *= rate
        parameter *= kept
        parameter -= change

    def update_compiled(self, kernels: Any, factors: Sequence[float], scale: float, arrays: Sequence[Values]) -> bool:
        beta1, beta2, *_ = factors
        kernels.adamw(*arrays, np.array([scale, 1.0 - beta1, 1.0 - beta2, *factors], np.float32))
        return True


class Muon(UpdateRule):
    """Subtracts an update that `sharding.optimizers.matrix_updates` has put in the place of the gradient."""

    def factors(self, group: dict[str, Any], state: dict[str, Any]) -> tuple[float, ...]:
        return group["lr"], 1.0 - group["lr"] * group["weight_decay"]

    def update(self, parameter: Values, gradient: Values, spare: Values, *others: Any) -> None:
        lr, kept = others
        gradient *= lr
        parameter *= kept
        parameter -= gradient
