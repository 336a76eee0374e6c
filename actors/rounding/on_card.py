"""Lets a shard's card round the replica's part of an average into the chunks that the host would make of it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from actors.rounding.blocks import GRID, grid_table, groups, write_scales, write_seed
from actors.rounding.rounded_format import RoundedFormat
from actors.steps.averaging.formats import Bytes
from sharding.codecs.coefficients.table_size import ROW as BLOCK

if TYPE_CHECKING:
    from sharding.engine.exported_part import ExportedPart


CHUNKS_AT_ONCE = 64
"""The host keeps the signs of this many chunks."""


def round_on_card(part: ExportedPart, format_: RoundedFormat, key: object, room: Bytes) -> None:
    """Write the format's `regular_chunks` into `room`, which has `regular_bytes`."""
    from sharding.engine.exported_part import Quantizer  # simulations import this module, and have no torch

    quantizer = Quantizer(format_.bits, GRID, *grid_table(format_.bits))
    blocks = format_.chunk_blocks
    chunks = list(format_.regular_chunks_in(room).items())
    for first in range(0, len(chunks), CHUNKS_AT_ONCE):
        batch = dict(chunks[first : first + CHUNKS_AT_ONCE])
        for chunk, data in batch.items():
            write_seed(data, (key, chunk))
        scales_CB = np.empty((len(batch), blocks), np.float32)
        # The groups at the same place of all chunks are equally large.
        for same_place in zip(*(groups(data, blocks, format_.bits) for data in batch.values()), strict=True):
            places, signs, codes = zip(*same_place, strict=True)
            starts = [format_.span(chunk).start + BLOCK * places[0].start for chunk in batch]
            for number, (found, scales_B) in enumerate(part.rounded(starts, signs, quantizer)):
                codes[number][:] = found
                scales_CB[number, places[0]] = scales_B
        for data, scales_B in zip(batch.values(), scales_CB, strict=True):
            write_scales(data, scales_B)
