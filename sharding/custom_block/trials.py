"""Finds out how a custom block mixes tokens, by computing with small copies that have random parameters.

A block whose outputs depend on later tokens is refused. Its loss would fall, and the model could not write.

Legend: B batch, T tokens, D hidden size.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn

from sharding.config import ModelConfig
from sharding.custom_block.plain_layers import is_unchanged
from sharding.model.block_runner import mask_argument, takes_text_mask
from sharding.model.blocks import Attention
from sharding.model.keyed_draws import keyed_draws
from sharding.model.own_block import new_block, seeded
from sharding.model.row_keys import RowKeys
from sharding.model.tolerance import is_near
from sharding.model.usual_values import with_stand_ins
from sharding.parts import PartError

FEWEST_TOKENS = 37
"""A prime, so that no window or chunk of a block ends exactly where the sequence does."""
PASS_FLOPS = 2 * 10**9
"""The blocks are tried with as many tokens as fit into this, up to those of a run's sequences."""
NARROWED_FROM = 1 << 24
"""Blocks with more parameters are tried as narrow copies, as pretrained models are."""
MOST_PARAMETERS = 1 << 28
"""The driver builds no larger block, also if the narrow copy does not work."""


class BlockTrials:
    """The trials of one layer's block.

    A large block is first tried as a narrow copy with few channels. If that copy raises an exception, the block is
    tried at its real width, up to `MOST_PARAMETERS`. A block of which no copy runs is not refused.

    Args:
        model: the run's model.
        layer: the block's index.
        size: its number of parameters.
        flops: the FLOPs of its forward pass for one token.
        seq_len: the tokens of the run's sequences.
        tried_layers: the number of layers that share the time for trials.
    """

    def __init__(
        self, model: ModelConfig, layer: int, size: int, flops: int, seq_len: int, tried_layers: int = 1
    ) -> None:
        self._model = model
        self._layer = layer
        self._seq_len = seq_len
        self._tokens = min(seq_len, max(FEWEST_TOKENS, PASS_FLOPS // max(1, flops * tried_layers)))
        whole = dataclasses.replace(model, block_sizes=[], block_layers="")
        self._narrow = dataclasses.replace(
            whole, hidden_size=8 * model.num_heads, intermediate_size=16, head_dim=min(model.head_dim, 8)
        )
        self._whole = [whole] if size <= MOST_PARAMETERS else []
        self._is_large = size * tried_layers > NARROWED_FROM

    def check_causal(self) -> None:
        """Change the end of a sequence, and raise PartError if the outputs before it change."""
        if self.first_result(_sees_later_tokens):
            where = f" in layer {self._layer}" if self._layer else ""
            raise PartError(
                f"The block {self._model.block!r} lets tokens depend on later ones{where}, so the model would see what "
                "it has to predict. Give its attention a causal mask, and pad its convolutions on the left only."
            )

    def check(self, trial: Callable[[nn.Module, ModelConfig, int], str]) -> None:
        """Raise PartError if a trial returns a flaw, which is the rest of a sentence about the block."""
        if flaw := self.first_result(trial):
            where = f" in layer {self._layer}" if self._layer else ""
            raise PartError(f"The block {self._model.block!r}{where} {flaw}")

    def takes_any_length(self) -> bool:
        """Whether it computes a sequence's first tokens alone, too. A block that cannot be tried is trusted."""
        return self.first_result(_takes_fewer_tokens) is not False

    def is_tokenwise(self) -> bool:
        """Whether tokens mix only in its `Attention` layers. False unless shown at the run's sequence length."""
        if not self.first_result(_is_tokenwise):
            return False
        is_cheap = self._tokens == self._seq_len
        return is_cheap or bool(self._first_of(_is_tokenwise, [self._narrow, *self._whole], [self._seq_len]))

    def first_result[T](self, trial: Callable[[nn.Module, ModelConfig, int], T]) -> T | None:
        """Run a trial on the cheapest copy of the block and length that work. Return its result, or None if none do."""
        models = [self._narrow, *self._whole] if self._is_large else self._whole
        return self._first_of(trial, models, sorted({self._tokens, self._seq_len}))

    def _first_of[T](
        self, trial: Callable[[nn.Module, ModelConfig, int], T], models: list[ModelConfig], lengths: list[int]
    ) -> T | None:
        for model, tokens in itertools.product(models, lengths):
            try:
                with seeded(self._layer), torch.enable_grad():
                    with with_stand_ins():
                        block = new_block(model, self._layer)
                    return trial(_randomized(block), model, tokens)
            except Exception:  # it takes one width or one length only, or has kernels for a GPU only
                continue
        return None


def _randomized(block: nn.Module) -> nn.Module:
    """Give a block random parameters. Its own may hide what it does: many begin with a gate or projection of zeros."""
    for parameter in block.parameters():
        if parameter.ndim < 2:
            nn.init.uniform_(parameter, 0.5, 1.0)
        else:
            nn.init.normal_(parameter, std=max(parameter.shape[1:]) ** -0.5)
    return block


def outputs(block: nn.Module, x_BTD: Tensor, text_BT: Tensor | None = None, first_row: int = 0) -> Tensor:
    """Return what a block makes of a copy of its input, with zeros for values that are not finite.

    The input has the rows of a step from `first_row` on, which decides the masks of dropout.
    """
    with keyed_draws(RowKeys("trial", range(first_row, first_row + len(x_BTD))), x_BTD.shape[1]):
        y_BTD: Tensor = block(x_BTD.clone(), **mask_argument(takes_text_mask(block), x_BTD, text_BT))
    return y_BTD.detach().nan_to_num(0.0, 0.0, 0.0)


def _sees_later_tokens(block: nn.Module, model: ModelConfig, tokens: int) -> bool:
    x_BTD, other_BTD = torch.randn(2, 1, tokens, model.hidden_size)
    wanted_BTD = outputs(block, x_BTD)
    for kept in {1, tokens // 2 | 1, tokens - 1} - {0, tokens}:
        changed_BTD = torch.cat([x_BTD[:, :kept], 2 * other_BTD[:, kept:]], dim=1)
        if not is_near(outputs(block, changed_BTD)[:, :kept], wanted_BTD[:, :kept]):
            return True
    return False


def _takes_fewer_tokens(block: nn.Module, model: ModelConfig, tokens: int) -> bool:
    x_BTD = torch.randn(1, tokens, model.hidden_size)
    outputs(block, x_BTD)
    try:
        return all(outputs(block, x_BTD[:, :fewer]).shape == x_BTD[:, :fewer].shape for fewer in (1, 5))
    except Exception:
        return False


def _is_tokenwise(block: nn.Module, model: ModelConfig, tokens: int) -> bool:
    """Take the attention out, and compare the later tokens of a sequence with the same ones as rows of their own."""
    attentions = [layer for layer in block.eval().modules() if isinstance(layer, Attention)]
    if not all(map(is_unchanged, attentions)):
        return False
    calls: list[tuple[int, torch.Size]] = []

    def without_mixing(number: int, x_BTD: Tensor, *others: object) -> Tensor:
        calls.append((number, x_BTD.shape[:-1]))
        return x_BTD.tanh()

    def is_called_plainly(x_BTD: Tensor) -> bool:
        """A cache and a mask fit a layer that gets all tokens of the block, once."""
        return sorted(calls) == [(number, x_BTD.shape[:-1]) for number in range(len(attentions))]

    for number, attention in enumerate(attentions):
        vars(attention)["attend_with"] = partial(without_mixing, number)
    x_1TD = torch.randn(1, tokens, model.hidden_size)
    wanted_TD = outputs(block, x_1TD)[0, tokens // 2 :]
    if tokens < 2 or not is_called_plainly(x_1TD):
        return False
    calls.clear()
    x_T1D = x_1TD[0, tokens // 2 :, None]
    try:
        return is_near(outputs(block, x_T1D)[:, 0], wanted_TD) and is_called_plainly(x_T1D)
    except Exception:  # it needs neighbours
        return False
