"""The size of what `transform` learns. Does not import torch.

The codec `transform` learns a *table* that predicts a token's channels from token ids, and a *basis* in which it rounds
what is left. It learns from sums that travel with the gradient. Plans and layouts need only their sizes. `kept` is the
number of channels that are sent.
"""

from __future__ import annotations

LISTED = 1024
"""Ids below this have a prediction of their own. Tokenizers give low ids to frequent tokens. All others share one."""


def learned_sums(vocab_size: int, kept: int, listed: int | None = None) -> list[int]:
    """Return how many counts, errors and products `transform` adds to a stage's gradient, for one direction."""
    rows = 2 * (min(vocab_size, LISTED if listed is None else listed) + 1)
    return [rows, rows * kept, kept**2]


def learning_flops(vocab_size: int, kept: int, listed: int | None = None) -> int:
    """Return the float64 FLOPs of learning from these sums: one product for the table, and two for the basis.

    Each has three parts, so that all machines get the same bits. Gram-Schmidt counts as one of the two.
    """
    _, errors, products = learned_sums(vocab_size, kept, listed)
    return 3 * 2 * kept * (errors + 2 * products)


ROW = 64
"""Coefficients of a token that are rotated together and have the same bits, with pretrained weights."""
CALIBRATED_IDS = 2048
"""Vectors of a calibration. Ids with the same remainder share one."""


def calibration_sums(vocab_size: int, width: int) -> list[int]:
    """Return how many counts, activations by id and products a calibration adds up for one boundary.

    The products are the triangles of two symmetric matrices, and each takes two numbers.
    """
    rows = min(vocab_size, CALIBRATED_IDS)
    return [rows, rows * width, 2 * width * (width + 1)]
