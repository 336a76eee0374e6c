"""fp32 master weights for plain torch, as the engine has them for a bf16 model."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

import torch
from torch import Tensor, nn


class MasterWeights:
    """The trained parameters in fp32, with their gradients summed in fp32. Those that are fp32 are not copied."""

    def __init__(self, parameters: Iterable[tuple[str, nn.Parameter]]) -> None:
        self.by_name: dict[str, nn.Parameter] = {}
        self._copies: list[tuple[nn.Parameter, nn.Parameter]] = []
        for name, parameter in parameters:
            if not parameter.requires_grad:
                continue
            self.by_name[name] = parameter
            if parameter.dtype != torch.float32:
                self.by_name[name] = master = nn.Parameter(parameter.detach().float())
                self._copies.append((parameter, master))
                parameter.register_post_accumulate_grad_hook(partial(_move_gradient, master))  # type: ignore[no-untyped-call]

    @torch.no_grad()
    def publish(self) -> None:
        """Copy the master weights into the model's parameters, so that it computes with them."""
        for parameter, master in self._copies:
            parameter.copy_(master)


def _move_gradient(master: Tensor, parameter: Tensor) -> None:
    assert parameter.grad is not None
    master.grad = parameter.grad.float() if master.grad is None else master.grad.add_(parameter.grad)
    parameter.grad = None
