"""What generation needs of a model's layers. `StageDecoder` does everything that is the same for all models.

Legend: R rows (the tokens of all spans, one span after the other), W channels at a boundary, D hidden size,
V vocabulary.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from torch import Tensor


@dataclass(frozen=True)
class Span:
    """The consecutive tokens that one sequence has in a batch."""

    slot: int
    """Names the sequence's cache."""
    rows: slice
    first: int
    """The position of its first token. The cache forgets whatever it has from this position on."""
    ids: list[int]
    """The whole sequence, including these tokens."""

    @property
    def tokens(self) -> int:
        """The number of its rows."""
        return len(self.ids) - self.first


class CachedLayers(Protocol):
    """The layers of one stage, with a cache for each sequence. The weights are passed in, as a run may have two."""

    def forward(self, weights: Any, spans: Sequence[Span], ids_R: Tensor, x_RW: Tensor | None) -> Tensor:
        """Return the rows after the stage's last block. Stage 0 gets no `x_RW`. An unknown slot gets a new cache."""

    def logits(self, weights: Any, x_RD: Tensor) -> Tensor:
        """Return fp32 [R, V] for some of the rows that the last stage's `forward` has returned."""

    def copy(self, source: int, slot: int, tokens: int) -> None:
        """Give a new slot a copy of at least the first `tokens` tokens of another slot's cache."""

    def free(self, slot: int) -> None:
        """Drop the cache of a slot, if it has one."""
