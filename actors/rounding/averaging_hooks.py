"""Attaches rounded averages to the all-reduce and to the shards."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

import numpy as np

from actors.rounding.blocks import pays_to_compile, why_not_compiled
from actors.rounding.on_card import round_on_card
from actors.rounding.rounded_format import RoundedFormat, largest_rounded_chunk, vector_bytes
from actors.steps.averaging.formats import AverageFormat, Bytes, Rounding
from actors.steps.shared.effects import PartRounding
from sharding.codecs.gradient_layout import GradientLayout

if TYPE_CHECKING:
    from sharding.engine.exported_part import ExportedPart

log = logging.getLogger("tessera.shards")


class BlockRounding(Rounding):
    """Rounds blocks of 64 values; see `blocks.py`."""

    def format_of(self, layout: GradientLayout, replicas: int) -> AverageFormat:
        return RoundedFormat(layout, self.bits, replicas)

    def vector_bytes(self, layout: GradientLayout) -> int:
        return vector_bytes(layout, self.bits)

    def largest_chunk_bytes(self, layout: GradientLayout) -> int:
        return largest_rounded_chunk(layout, self.bits)

    def pays_to_compile(self, parameters: int) -> bool:
        return pays_to_compile(parameters, self.bits)

    def compile(self) -> None:
        if why := why_not_compiled():
            log.warning("Numba cannot compile the rounding of averages, so NumPy does it, more slowly: %s", why)

    def rounded_on_card(
        self, part: ExportedPart, layout: GradientLayout, request: PartRounding, room: Bytes | None
    ) -> Bytes | None:
        format_ = RoundedFormat(layout, self.bits, request.replicas)
        if format_.regular_bytes != request.size:  # the engine's vector has another layout, so the host rounds it
            return None
        if room is None:
            room = np.empty(request.size, np.uint8)
        round_on_card(part, format_, request.key, room)
        return room
