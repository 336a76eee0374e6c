"""Exports the trained rows of `model.trained_tokens`: added to the embedding and the head, or as adapters of both.

peft's own `trainable_token_indices` gives a tied embedding and head the same rows, but stages train them apart. An
ordinary adapter says the same exactly: one of its matrices selects the tokens, and the other has the changes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from orchestrator.artifacts.export.safetensors_files import (
    Floats,
    Weight,
    row_ranges,
)


def with_changed_rows(table: Weight, tokens: Sequence[int], changes: Floats) -> Weight:
    """Return an embedding or a head to whose rows of these tokens the changes are added."""

    def pieces() -> Iterator[Floats]:
        first = 0
        ids = np.array(tokens)
        for values in map(np.array, table.pieces()):
            is_here = (first <= ids) & (ids < first + len(values))
            values[ids[is_here] - first] += changes[is_here]
            first += len(values)
            yield values

    return dataclasses.replace(table, pieces=pieces)


def row_adapter(module: str, size: int, tokens: Sequence[int], changes: Floats, *, is_embedding: bool) -> list[Weight]:
    """Return the two matrices of an adapter that adds the changes to some of the `size` rows of a module."""
    prefix = f"base_model.model.{module}"
    every = np.arange(size)
    ids = np.array(tokens)
    if is_embedding:
        return [_selection(f"{prefix}.lora_embedding_A", ids, every), _whole(f"{prefix}.lora_embedding_B", changes.T)]
    return [_whole(f"{prefix}.lora_A.weight", changes), _selection(f"{prefix}.lora_B.weight", every, ids)]


def with_row_adapters(config: dict[str, Any], modules: Sequence[str], rank: int) -> dict[str, Any]:
    """Return an adapter_config.json that also has such adapters of these modules. Their scale is 1."""
    ranks = dict.fromkeys(modules, rank)
    targets = [*config["target_modules"], *modules]
    return config | {"target_modules": targets, "rank_pattern": ranks, "alpha_pattern": ranks} if rank else config


def _selection(name: str, rows: Any, columns: Any) -> Weight:
    shape = len(rows), len(columns)

    def pieces() -> Iterator[Floats]:
        for some in row_ranges(shape):
            yield (rows[some.start : some.stop, None] == columns).astype(np.float32)

    return Weight(name, shape, "float32", pieces)


def _whole(name: str, values: Floats) -> Weight:
    return Weight(name, values.shape, "float32", lambda: iter([np.ascontiguousarray(values)]))
