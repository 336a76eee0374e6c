"""Finds the lengths beyond which a model fails, or computes with weights that never learn.

A model with a table of positions fails beyond that table, which `position_limit` tries on the *tiny copy*, a narrow
model with random weights. A sparse attention has an *indexer* that chooses tokens and gets no gradient; up to
`dense_tokens` it chooses all of them, so its weights do not matter.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from sharding.architecture import config_value
from sharding.generic.library import read_config
from sharding.inspection.tiny_copy import POSITIONS, TinyCopy, table_length
from sharding.pretrained.transformers_version import UnfitModelError


def position_limit(config: Mapping[str, Any], copy: TinyCopy) -> int:
    """Return the most tokens that the model of a config takes, or 0 if it takes any number. Raises UnfitModelError.

    The tiny copy's table has POSITIONS entries. Some models leave the first ones unused.
    """
    stated = table_length(read_config(config))
    if not stated or _takes(copy, 2 * POSITIONS):
        return 0
    for tokens in range(POSITIONS, POSITIONS // 2, -1):
        if _takes(copy, tokens):
            return stated - (POSITIONS - tokens)
    raise UnfitModelError("it fails on texts that are shorter than its config.json says")


def _takes(copy: TinyCopy, tokens: int) -> bool:
    try:
        with torch.no_grad():
            copy.model(input_ids=torch.full((1, tokens), 5), use_cache=False)
    except Exception:  # each model fails in its own way
        return False
    return True


def dense_tokens(config: Mapping[str, Any]) -> int | None:
    """Return the length up to which the indexer of a sparse attention chooses all tokens, if the config tells it."""
    text = read_config(config).get_text_config().to_dict()
    if blocks := text.get("index_topk_blocks"):
        return int(blocks * text["index_block_size"])
    budget = config_value(text, "index_topk", "indexer_budget")
    if not budget:
        return None
    # DeepSeek-V4 chooses among entries, each of which stands for several tokens.
    return int(budget * (text.get("compress_rates") or {}).get("compressed_sparse_attention", 1))
