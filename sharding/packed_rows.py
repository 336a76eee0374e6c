"""Decodes the marks in a microbatch's labels: where a row's texts begin, and whether it is distilled. No torch.

*Packing* puts several texts into one row, and attention must keep them apart. The marks are high bits of the labels.
`~` is the bitwise complement, so a marked label is negative.

A token that does not count in the loss is stored as `~id`. The first token of every text but the row's first is stored
as `~(id | TEXT_START)`. Labels travel to all stages anyway, so packing needs no further tensor.

With `model.mask_documents`, a window of plain text needs no marks: each separator begins a text. It belongs to the
document after it, whose first token it predicts. So every label counts, and the window's first token, which is no label
and which only the first stage knows, decides nothing.

A *distilled* microbatch has each row twice. The even rows pass through the stages with the adapters off, and the loss
of the odd ones is their KL divergence from those. The first label of each of its rows is `~(id | DISTILLED)`.
If it also has `SYMMETRIC`, the divergence in the other direction is added.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

TEXT_START = 1 << 30
DISTILLED = 1 << 29
SYMMETRIC = 1 << 28
ID_BITS = SYMMETRIC - 1
TextLengths = tuple[tuple[int, ...], ...]
"""For each row of a microbatch, the tokens of each of its texts. Padding belongs to the last one."""


def text_lengths(labels_BT: npt.NDArray[Any], separator: int | None = None) -> TextLengths:
    """Return the lengths of the texts in the inputs that have these labels; nothing if each row is a single text.

    separator: the id that begins a document in the rows of plain text.
    """
    later_BT = labels_BT[:, :-1].astype(np.int64)  # the inputs from the second one on
    starts_BT = later_BT < -TEXT_START  # true of ~(id | TEXT_START) for every id
    if separator is not None:
        # A row with a label that does not count has conversations, whose turns may end with the same token.
        is_text_B1 = (labels_BT >= 0).all(1, keepdims=True)
        starts_BT |= (later_BT == separator) & is_text_B1
    if not starts_BT.any():
        return ()
    return tuple(tuple(np.diff([0, *np.flatnonzero(row) + 1, labels_BT.shape[1]]).tolist()) for row in starts_BT)


def counted_row_lengths(labels_BT: npt.NDArray[Any]) -> npt.NDArray[np.int64]:
    """Return the counted labels of each of the user's rows that has any. Packing puts several into one sequence."""
    starts_BT = labels_BT.astype(np.int64) < -TEXT_START
    starts_BT[:, 0] = True
    lengths = np.bincount(starts_BT.cumsum()[labels_BT.ravel() >= 0])
    return lengths[lengths > 0]


def text_mask(labels_BT: npt.NDArray[Any]) -> npt.NDArray[np.bool_] | None:
    """Return which inputs are no padding, which follows a row's last counted label; None if all are text."""
    if (labels_BT[:, -1] >= 0).all():
        return None
    return np.logical_or.accumulate(labels_BT[:, ::-1] >= 0, axis=1)[:, ::-1].copy()


def text_positions(lengths: TextLengths) -> npt.NDArray[np.int64]:
    """Return the position of each token in its own text, [B, T]."""
    return np.stack([np.concatenate([np.arange(length) for length in row]) for row in lengths])


def is_distilled(labels_BT: npt.NDArray[Any]) -> bool:
    """Whether these are the labels of a distilled microbatch, or of a data parallel rank's rows of one."""
    first = int(labels_BT[0, 0]) if labels_BT.size else 0
    return first < 0 and bool(~first & DISTILLED) and len(labels_BT) % 2 == 0


def is_symmetric(first_label: int) -> bool:
    """Whether the loss of a distilled microbatch with this first label has both directions of the divergence."""
    return first_label < 0 and bool(~first_label & SYMMETRIC)
