"""Trains a tiny copy of a model with its dropout, to see that a row's masks do not depend on its microbatch.

A row may be computed again by another replica or in another microbatch, and must get the same masks. So they are drawn
from a key for each row. The config's check calls `dropout_problem`, which tests whether a model of transformers obeys
that. The *tiny copy* is a narrow model with random weights (`tiny_copy.py`).
"""

from __future__ import annotations

import json
from dataclasses import replace
from functools import lru_cache

import torch
from torch import Tensor

from sharding.config import ModelConfig
from sharding.generic.library import quietly
from sharding.inspection.description import Inspected
from sharding.inspection.tensors import saved_tensors
from sharding.inspection.tiny_copy import first_line, tiny_copy
from sharding.model.interface import PassContext
from sharding.model.row_keys import RowKeys
from sharding.model.stage import whole_model
from sharding.model.tolerance import is_near

ROWS = 3
TOKENS = 11


def dropout_problem(model: ModelConfig) -> str:
    """Return why the dropout of a model of transformers cannot take effect, as a clause; empty if it can."""
    assert model.generic is not None
    return _problem(json.dumps(model.generic.config))


@lru_cache(maxsize=8)
def _problem(config: str) -> str:
    try:
        with quietly():
            copy = tiny_copy(json.loads(config), 0)
            inspected = Inspected(copy.config, saved_tensors(copy.model), copy.returns)
            model = ModelConfig(**inspected.sizes(), architecture=inspected.architecture.text(), dropout=True)
            # Where two experts are nearly equally good for a token, rounding decides. That does not happen twice.
            is_same = any(_rows_agree(replace(model, pretrained_hash="tiny"), seed) for seed in range(2))
    except Exception as error:  # hundreds of architectures have no error in common
        return f"a training pass fails with it ({first_line(error)})"
    return "" if is_same else "its masks would depend on how a step is divided into microbatches"


def _rows_agree(model: ModelConfig, seed: int) -> bool:
    """Whether rows get the same logits together as one at a time, with dropout."""
    stage = whole_model(model, seed)
    ids_BT = torch.randint(min(64, model.vocab_size), (ROWS, TOKENS), generator=torch.Generator().manual_seed(seed))

    def logits(rows: range) -> Tensor:
        result: Tensor = stage(ids_BT[rows.start : rows.stop], context=PassContext(keys=RowKeys("trial", rows)))
        return result

    with torch.enable_grad():
        together = logits(range(ROWS))
        together.sum().backward()  # type: ignore[no-untyped-call]
        return is_near(torch.cat([logits(range(row, row + 1)) for row in range(ROWS)]), together, 1e-3)
