"""Builds a user's custom decoder block, `model.block`, so that it is the same in every process."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from sharding.config import ModelConfig
from sharding.model.kv_cache import LayerCache
from sharding.parallel.weight_gradients import RecordingLinear
from sharding.parts import PartError, load_part


def new_block(model: ModelConfig) -> nn.Module:
    """Call the block's class, on the current default device. Raises PartError."""
    make = load_part("block", model.block, model.block_hash)
    try:
        block = make(model, **model.block_options)
    except Exception as error:
        raise PartError(f"The block {model.block!r} cannot be built: {type(error).__name__}: {error}") from error
    if not isinstance(block, nn.Module):
        raise PartError(f"The block {model.block!r} must be a torch.nn.Module, but is a {type(block).__name__}.")
    if model.block_sizes and model.block_sizes != [one.numel() for one in block.parameters()]:
        raise PartError(f"The block {model.block!r} has other parameters here than in its run.")
    return without_recording(block)


def without_recording(module: nn.Module) -> nn.Module:
    """Let torch compute all gradients of a user's module, also those of Tessera's layers in it."""
    for layer in module.modules():
        if isinstance(layer, RecordingLinear):
            layer.may_record = False
    return module


def seeded_block(model: ModelConfig, seed: int) -> nn.Module:
    """Build the block on the CPU with this seed. What it leaves without values (`torch.empty`) is NaN."""
    with seeded(seed):
        return new_block(model)


@contextlib.contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Build modules on the CPU with this seed meanwhile, and leave the process's generator as it was."""
    was_deterministic = torch.are_deterministic_algorithms_enabled()
    with torch.random.fork_rng(devices=[]), torch.device("cpu"):
        torch.default_generator.manual_seed(seed)
        torch._C._set_deterministic_algorithms(True)  # the public function imports torch's compiler
        try:
            yield
        finally:
            torch._C._set_deterministic_algorithms(was_deterministic)


def own_forward(block: nn.Module, x_BTD: Tensor, cache: LayerCache | None = None) -> Tensor:
    """Return a block's output. Each of its parameters gets a gradient, which is 0 for an expert without tokens.

    The block knows no cache, so that keeps its inputs, and it computes all tokens again.
    """
    if cache is not None:
        all_B1SD, _ = cache.extend(x_BTD[:, None], x_BTD[:, None])
        y_BTD: Tensor = block(all_B1SD[:, 0].contiguous())[:, -x_BTD.shape[1] :]
    else:
        y_BTD = with_zero_gradients(block(x_BTD), block)
    return y_BTD.to(x_BTD.dtype)


def with_zero_gradients(y: Tensor, module: nn.Module) -> Tensor:
    """Return a module's output, whose backward pass gives each of its parameters a gradient."""
    same: Tensor = _ZeroGradients.apply(y, *module.parameters())  # type: ignore[no-untyped-call]
    return same


class _ZeroGradients(torch.autograd.Function):
    """Returns its first argument, and adds zeros to the gradients of the others."""

    @staticmethod
    def forward(ctx: Any, y: Tensor, *parameters: Tensor) -> Tensor:
        ctx.parameters = parameters
        return y.view_as(y)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, ...]:
        return gradients[0], *(one.new_zeros(()).expand(one.shape) for one in ctx.parameters)
