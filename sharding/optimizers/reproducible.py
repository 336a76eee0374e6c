"""Updates of SGD, AdamW and Muon that have the same bits on all machines.

torch's own optimizers use `lerp`, `addcmul`, `addcdiv` and `add(alpha=...)`. Their kernels multiply and add in one
rounding or in two, depending on the processor, the size of the tensor and the build. These use only operations that
IEEE 754 rounds correctly, one at a time: addition, multiplication, division and square root. Factors are computed in
float64. So replicas on unlike machines, which apply the same averaged gradient, keep equal parameters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

CHUNK = {"cpu": 1 << 16, "cuda": 1 << 24}
"""Elements that are updated at once. Larger chunks take more temporary memory and, on a CPU, leave its cache."""


class UpdateRule:
    """How the elements of a parameter are updated."""

    kinds: tuple[str, ...] = ()
    """Names of the state that exists for each element."""

    def factors(self, group: dict[str, Any], state: dict[str, Any]) -> tuple[float, ...]:
        """Return the factors of this step for one parameter, and count the step where they depend on it."""
        raise NotImplementedError

    def update(self, *values: Any) -> None:
        """Update some elements in place, from parameter, gradient, state of each kind, and factors."""
        raise NotImplementedError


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
            rule: UpdateRule = group["rule"]
            for parameter in group["params"]:
                if parameter.grad is None:
                    continue
                state: dict[str, Any] = self.state[parameter]
                for kind in rule.kinds:
                    if kind not in state:
                        state[kind] = self.allocate(parameter)
                factors = rule.factors(group, state)
                for values in chunks(parameter, parameter.grad, *(state[kind] for kind in rule.kinds)):
                    rule.update(*values, *factors)


def chunks(*tensors: Tensor) -> Iterator[list[Tensor]]:
    """Yield views of the same elements of all tensors."""
    flat = [tensor.view(-1) for tensor in tensors]
    size = CHUNK.get(flat[0].device.type, CHUNK["cuda"])
    for begin in range(0, len(flat[0]), size):
        yield [one[begin : begin + size] for one in flat]


def square_root(tensor: Tensor) -> Tensor:
    """Return the correctly rounded square root of each element.

    On a CPU, torch calls MKL, whose last bit can differ from run to run; numpy uses the processor's instruction.
    """
    return torch.from_numpy(np.sqrt(tensor.numpy())) if tensor.device.type == "cpu" else tensor.sqrt()


class SGD(UpdateRule):
    """Plain SGD; the weight decay is added to the gradient, as torch does."""

    def factors(self, group: dict[str, Any], state: dict[str, Any]) -> tuple[float, ...]:
        return group["lr"], group["weight_decay"], group["momentum"]

    def update(self, parameter: Tensor, gradient: Tensor, lr: float, decay: float, _: float) -> None:
        parameter -= (gradient + parameter * decay if decay else gradient) * lr


class MomentumSGD(SGD):
    """SGD with momentum (Sutskever et al. 2013), in torch's form: the learning rate is not part of the momentum."""

    kinds = ("momentum_buffer",)

    def update(  # type: ignore[override]
        self, parameter: Tensor, gradient: Tensor, buffer: Tensor, lr: float, decay: float, momentum: float
    ) -> None:
        buffer *= momentum
        buffer += gradient + parameter * decay if decay else gradient
        parameter -= buffer * lr


class AdamW(UpdateRule):
    """AdamW (Loshchilov & Hutter, arXiv 1711.05101) with torch's bias correction and names of the state."""

    kinds = ("exp_avg", "exp_avg_sq")

    def factors(self, group: dict[str, Any], state: dict[str, Any]) -> tuple[float, ...]:
        step = float(state.get("step", 0.0)) + 1.0
        state["step"] = torch.tensor(step)
        beta1, beta2 = group["betas"]
        rate = group["lr"] / (1.0 - beta1**step)
        scale = 1.0 / math.sqrt(1.0 - beta2**step)
        return beta1, beta2, rate, scale, group["eps"], 1.0 - group["lr"] * group["weight_decay"]

    def update(
        self,
        parameter: Tensor,
        gradient: Tensor,
        mean: Tensor,
        square: Tensor,
        beta1: float,
        beta2: float,
        rate: float,
        scale: float,
        eps: float,
        kept: float,
    ) -> None:
        mean *= beta1
        mean += gradient * (1.0 - beta1)
        square *= beta2
        square += gradient * gradient * (1.0 - beta2)
        denominator = square_root(square) * scale + eps
        parameter *= kept
        parameter -= mean / denominator * rate


class Muon(UpdateRule):
    """Subtracts an update that `sharding.optimizers.matrix_updates` has put in the place of the gradient."""

    def factors(self, group: dict[str, Any], state: dict[str, Any]) -> tuple[float, ...]:
        return group["lr"], 1.0 - group["lr"] * group["weight_decay"]

    def update(self, parameter: Tensor, update: Tensor, lr: float, kept: float) -> None:
        parameter *= kept
        parameter -= update * lr
