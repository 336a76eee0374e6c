"""Trials that refuse a block whose results would depend on how a step is divided, or on who computes it.

Each gets a small copy of the block from `BlockTrials`, and returns the rest of a sentence about its flaw, if any.

Legend: B batch, T tokens, D hidden size.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_module_registration_hook
from torch.utils._python_dispatch import TorchDispatchMode

from sharding.config import ModelConfig
from sharding.custom_block.trials import FEWEST_TOKENS, outputs
from sharding.model.block_runner import mask_argument, takes_text_mask
from sharding.model.keyed_draws import UnkeyedDrawError, draws_numbers, keyed_draws
from sharding.model.own_block import new_block, seeded
from sharding.model.row_keys import RowKeys
from sharding.model.tolerance import is_near
from sharding.model.usual_values import on_new_parameters, with_stand_ins

ROWS = 3
_MIXES_ROWS = (
    "gives a row other results in a microbatch than alone, so they would depend on train.microbatch_size. Look for a "
    "missing batch_first=True, a statistic or a capacity of the whole batch, or a value that it keeps between calls."
)
_UNKNOWN_ROWS = (
    "draws random numbers that cannot be assigned to rows, so they would depend on train.microbatch_size. Draw them "
    "for a tensor that begins with the batch or has the tokens that were picked by an index, or as torch.rand(())."
)
_SEES_LENGTH = (
    "gives a token other results if padding or further tokens follow, so they would depend on the other rows of a "
    "microbatch. Let nothing depend on the number of tokens."
)


def check_rows(block: nn.Module, model: ModelConfig, tokens: int) -> str:
    """Compare rows together and alone, and a text with and without padding."""
    x_BTD = torch.randn(ROWS, tokens, model.hidden_size) * torch.linspace(0.5, 2, ROWS)[:, None, None]
    x_BTD[0] = x_BTD[0, 0]  # these tokens all choose the same expert, which may have a capacity
    outputs(block, x_BTD[:1])  # a copy that fails here is replaced by another one
    try:
        if _rows_differ(block.eval(), x_BTD):
            return _MIXES_ROWS
        if _rows_differ(block.train(), x_BTD):
            return _UNKNOWN_ROWS if _draws(block, x_BTD) else _MIXES_ROWS
    except Exception as error:
        return f"fails on an input of {list(x_BTD.shape)}: {error!r}"
    return _SEES_LENGTH if _sees_length(block, x_BTD[1:2]) else ""


def _rows_differ(block: nn.Module, x_BTD: Tensor) -> bool:
    alone = [outputs(block, x_TD[None], first_row=row) for row, x_TD in enumerate(x_BTD)]
    return not is_near(outputs(block, x_BTD), torch.cat(alone))


def _sees_length(block: nn.Module, x_1TD: Tensor) -> bool:
    """Whether the outputs for the first tokens change when padding or further tokens follow."""
    tokens = x_1TD.shape[1]
    kept = min(tokens, FEWEST_TOKENS) // 2
    try:
        wanted_1TD = outputs(block, x_1TD[:, :kept])
    except Exception:  # it takes one length only; see `BlockLayers.takes_any_length`
        return False
    masks = (None, torch.arange(tokens)[None] < kept)
    return not all(is_near(outputs(block, x_1TD, text_1T)[:, :kept], wanted_1TD) for text_1T in masks)


def check_draws(block: nn.Module, model: ModelConfig, tokens: int) -> str:
    """Check that a random block draws only what `keyed_draws` can replace, and only in a forward pass that trains."""
    x_BTD = torch.randn(1, tokens, model.hidden_size, requires_grad=True)
    if _draws(block.eval(), x_BTD):
        return "draws random numbers also in validation and generation. Draw them only if self.training."
    try:
        with keyed_draws(RowKeys("trial", range(1)), tokens):
            y_BTD = block.train()(x_BTD.clone(), **mask_argument(takes_text_mask(block), x_BTD))
    except UnkeyedDrawError as error:
        return f"draws random numbers, and {error}. Use dropout, torch.rand, torch.randn or torch.bernoulli."
    if _is_random(y_BTD.sum().backward):
        return "draws random numbers in a part that it computes again. Use local.activation_checkpointing instead."
    return ""


def _draws(block: nn.Module, x_BTD: Tensor) -> bool:
    return _is_random(lambda: block(x_BTD.clone(), **mask_argument(takes_text_mask(block), x_BTD)))


def _is_random(compute: Callable[[], object]) -> bool:
    watch = _DrawWatch()  # type: ignore[no-untyped-call]
    with watch:
        compute()
    return watch.has_drawn


class _DrawWatch(TorchDispatchMode):  # type: ignore[no-untyped-call]
    has_drawn = False

    def __torch_dispatch__(self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        self.has_drawn |= draws_numbers(func, args, kwargs or {})
        return func(*args, **(kwargs or {}))


def check_buffers(block: nn.Module, model: ModelConfig, tokens: int, layer: int) -> str:
    """Check that the buffers stay the same when the block is built with other parameters. No checkpoint has them."""

    def shift(parameter: Tensor) -> None:
        if not parameter.is_meta:
            parameter.data.add_(1)

    def shift_all(owner: nn.Module, name: str, module: nn.Module | None) -> None:
        if module is None or owner is module:
            return
        for parameter in module.parameters():
            shift(parameter)

    if not (wanted := dict(block.named_buffers())):
        return ""
    shifted = on_new_parameters(lambda owner, name, parameter: shift(parameter))
    with seeded(layer), with_stand_ins(), shifted, register_module_module_registration_hook(shift_all):
        rebuilt = dict(new_block(model, layer).named_buffers())
    for name, buffer in wanted.items():
        if not torch.allclose(buffer.float(), rebuilt[name].float(), equal_nan=True):
            return (
                f"computes its buffer {name} from initial weights, and no checkpoint has buffers. Make it a parameter."
            )
    return ""
