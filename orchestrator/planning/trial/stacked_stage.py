"""All replicas of a stage as one module, whose parameters have a first dimension for the replica.

Small products cost more to start than to compute, so a stack of eight takes little longer than one replica with all
their rows. The stage stays the run's own: only its layers with parameters and its norms' kernels are replaced. The rows
of a batch are sorted by replica, and each replica has equally many.

Legend: R replicas, B rows of all replicas, T tokens, N the tokens of one replica, I inputs, O outputs, H head size.
"""

from __future__ import annotations

import copy
from functools import partial

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn import functional

from sharding.model.blocks import RMSNorm
from sharding.model.interface import StageModule
from sharding.model.kernels import Kernels, rms_norm, rotated_heads
from sharding.model.learned_ends import LearnedEnd
from sharding.model.stage import Stage


def stacked_stage(stage: StageModule, replicas: int) -> StageModule:
    """Return a stage with this many copies of each trained parameter, under the same names and in the same order."""
    assert isinstance(stage, Stage)  # a trial takes only the built-in decoder
    stacked = copy.deepcopy(stage)
    for name, module in list(stacked.named_modules()):
        if isinstance(module, LearnedEnd):
            stacked.set_submodule(name, _StackedEnd(module, replicas))
        elif name.startswith("boundaries."):  # a user's layers may be read in any way, so they stay what they are
            continue
        elif isinstance(module, nn.Linear):
            stacked.set_submodule(name, _StackedLinear(module, replicas))
        elif isinstance(module, nn.Embedding):
            stacked.set_submodule(name, _StackedEmbedding(module, replicas))
        elif isinstance(module, RMSNorm):
            module.weight = _stack(module.weight, replicas)
    stacked.use_kernels(Kernels(norm=_stacked_norm, normed_rotation=_stacked_normed_rotation))
    return stacked


def _stack(parameter: Tensor, replicas: int) -> nn.Parameter:
    return nn.Parameter(torch.stack([parameter.detach()] * replicas))


class _StackedLinear(nn.Module):
    def __init__(self, linear: nn.Linear, replicas: int) -> None:
        super().__init__()
        self.weight = _stack(linear.weight, replicas)
        self.bias = None if linear.bias is None else _stack(linear.bias, replicas)

    def forward(self, x_BTI: Tensor, *_: None, is_distilled: bool = False) -> Tensor:
        """A head is also given the arguments of a loss, which a trial leaves out to get the logits."""
        y_RNO = torch.bmm(x_BTI.reshape(len(self.weight), -1, x_BTI.shape[-1]), self.weight.mT)
        if self.bias is not None:
            y_RNO = y_RNO + self.bias[:, None]
        return y_RNO.view(*x_BTI.shape[:-1], -1)


class _StackedEmbedding(nn.Module):
    def __init__(self, embedding: nn.Embedding, replicas: int) -> None:
        super().__init__()
        self.weight = _stack(embedding.weight, replicas)

    def forward(self, ids_BT: Tensor) -> Tensor:
        replicas, vocab_size, _ = self.weight.shape
        first_R1 = vocab_size * torch.arange(replicas, device=ids_BT.device)[:, None]
        rows_BT = (ids_BT.reshape(replicas, -1) + first_R1).view(ids_BT.shape)
        return functional.embedding(rows_BT, self.weight.flatten(0, 1))


def _stacked_norm(x: Tensor, weight_RI: Tensor, eps: float) -> Tensor:
    replicas, inputs = weight_RI.shape
    normed_RNI = rms_norm(x, weight_RI.new_ones(inputs), eps).view(replicas, -1, inputs)
    return (normed_RNI * weight_RI[:, None]).view(x.shape)


def _stacked_normed_rotation(x: Tensor, weight_RI: Tensor, eps: float, cos_TH: Tensor, sin_TH: Tensor) -> Tensor:
    return rotated_heads(_stacked_norm(x, weight_RI, eps), cos_TH, sin_TH)


class _StackedEnd(nn.Module):
    """A custom codec's sender or receiver, which computes for one replica after the other."""

    def __init__(self, end: LearnedEnd, replicas: int) -> None:
        super().__init__()
        self.module = end.module
        self._call = partial(functional_call, end)
        self._replicas = replicas
        self._stacks = {name: parameter for name, parameter in end.named_parameters() if parameter.requires_grad}
        for parameter in self._stacks.values():
            parameter.data = _stack(parameter, replicas).data  # in place, which keeps tied weights tied

    def forward(self, x_BTI: Tensor, ids_BT: Tensor) -> Tensor:
        outputs = []
        for replica, rows in enumerate(zip(x_BTI.chunk(self._replicas), ids_BT.chunk(self._replicas), strict=True)):
            outputs.append(self._call({name: stack[replica] for name, stack in self._stacks.items()}, rows))
        return torch.cat(outputs)
