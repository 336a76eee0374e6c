"""The size of what `transform` learns. Does not import torch."""

from __future__ import annotations

LISTED = 1024
"""Ids below this have a prediction of their own. Tokenizers give low ids to frequent tokens. All others share one."""


def learned_sums(vocab_size: int, kept: int) -> list[int]:
    """Return how many counts, errors and products `transform` adds to a stage's gradient, for one direction."""
    rows = 2 * (min(vocab_size, LISTED) + 1)
    return [rows, rows * kept, kept**2]


def learning_flops(vocab_size: int, kept: int) -> int:
    """Return the float64 FLOPs of learning from these sums: one product for the table, and two for the basis.

    Each has three parts, so that all machines get the same bits. Gram-Schmidt counts as one of the two.
    """
    _, errors, products = learned_sums(vocab_size, kept)
    return 3 * 2 * kept * (errors + 2 * products)
