"""Refuses a custom block whose outputs depend on later tokens. Its loss would fall, and the model could not write.

Legend: B batch, T tokens, D hidden size.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterator

import torch
from torch import Tensor, nn

from sharding.config import ModelConfig
from sharding.inspection.comparison import is_near
from sharding.model.own_block import new_block, seeded
from sharding.parts import PartError

FEWEST_TOKENS = 37
"""A prime, so that no window or chunk of a block ends exactly where the sequence does."""
PASS_FLOPS = 2 * 10**9
"""A block is tried with as many tokens as fit into this, up to those of a run's sequences."""
NARROWED_FROM = 1 << 24
"""A block with more parameters is tried as a narrow copy, as pretrained models are."""
MOST_PARAMETERS = 1 << 28
"""The driver builds no larger block, also if the narrow copy does not work."""


def check_causal(model: ModelConfig, seq_len: int) -> None:
    """Change the end of a sequence, and raise PartError if the outputs before it change. `model` is measured."""
    for tried, tokens in _trials(model, seq_len):
        try:
            with seeded(0), torch.enable_grad():
                leaks = _sees_later_tokens(new_block(tried), tried.hidden_size, tokens)
        except Exception:  # it takes one width or one length only, or has kernels for a GPU only
            continue
        if leaks:
            raise PartError(
                f"The block {model.block!r} lets tokens depend on later ones, so the model would see what it has to "
                "predict. Give its attention a causal mask, and pad its convolutions on the left only."
            )
        return


def _trials(model: ModelConfig, seq_len: int) -> Iterator[tuple[ModelConfig, int]]:
    """Yield the models and the lengths to try, the cheapest first."""
    models = []
    if sum(model.block_sizes) > NARROWED_FROM:
        narrow = {"hidden_size": 8 * model.num_heads, "intermediate_size": 16, "head_dim": min(model.head_dim, 8)}
        models.append(dataclasses.replace(model, block_sizes=[], **narrow))  # type: ignore[arg-type]
    if sum(model.block_sizes) <= MOST_PARAMETERS:
        models.append(model)
    tokens = min(seq_len, max(FEWEST_TOKENS, PASS_FLOPS // max(1, model.block_flops)))
    yield from itertools.product(models, sorted({tokens, seq_len}))


def _sees_later_tokens(block: nn.Module, width: int, tokens: int) -> bool:
    # Its own initial values may hide a leak: many blocks begin with a gate or a projection of zeros.
    for parameter in block.parameters():
        if parameter.ndim < 2:
            nn.init.uniform_(parameter, 0.5, 1.0)
        else:
            nn.init.normal_(parameter, std=max(parameter.shape[1:]) ** -0.5)

    def outputs(x_BTD: Tensor) -> Tensor:
        y_BTD: Tensor = block(x_BTD.clone())
        return y_BTD.detach().nan_to_num(0.0, 0.0, 0.0)

    x_BTD, other_BTD = torch.randn(2, 1, tokens, width)
    wanted_BTD = outputs(x_BTD)
    for kept in {1, tokens // 2 | 1, tokens - 1} - {0, tokens}:
        changed_BTD = torch.cat([x_BTD[:, :kept], 2 * other_BTD[:, kept:]], dim=1)
        if not is_near(outputs(changed_BTD)[:, :kept], wanted_BTD[:, :kept]):
            return True
    return False
