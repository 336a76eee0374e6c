"""The average of an open stage, whose holders have no part of their own, and may add chunks over the lab's link."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import lru_cache

from actors.steps.averaging.ownership import sent_vectors, weights_for
from actors.steps.large_mesh.grid import LINK_SHARE, grid_for, grid_weights
from actors.steps.shared.setup import StepSetup

LINKS = int(LINK_SHARE * StepSetup.max_links)
MOST_WITHOUT_GRID = LINKS + 1
"""With more replicas that have a part, a stage of a large run averages on a grid."""


@dataclass(frozen=True)
class AverageTraffic:
    """How many times the stage's vector its members send, and about receive, in one average."""

    replicas: tuple[float, ...]
    holder: float
    """The figure of each holder."""
    seconds_per_byte: float
    """The time that the slowest member needs, for each byte of the vector."""


@lru_cache(maxsize=4096)
def average_traffic(rates: tuple[float, ...], holders: int, holder_rate: float, *, is_large: bool) -> AverageTraffic:
    """Return the traffic with the shares that a leader would order.

    Args:
        rates: of the links of the replicas that compute, in bytes per second. They are finite.
        holders: the number of those that only listen, or add.
        holder_rate: the same for each of them; 0 if it is not known. Then they add nothing.
        is_large: whether the run has too many members for a link between each two.
    """
    if is_large and len(rates) > MOST_WITHOUT_GRID:
        sent = _on_a_grid(rates, holders)
        by_holder = 0.0
    else:
        everybody = (*rates, *(holder_rate,) * holders)
        weights = weights_for(everybody, range(len(rates), len(everybody))) or (1,) * len(rates)
        shares = [weight / sum(weights) for weight in weights]
        sent = [sent_vectors(share, len(rates), holders) for share in shares[: len(rates)]]
        by_holder = sent_vectors(max(shares[len(rates) :], default=0.0), len(rates), holders, has_part=False)
    seconds = max(vectors / rate for vectors, rate in zip(sent, rates, strict=True))
    return AverageTraffic(tuple(sent), by_holder, max(seconds, by_holder / holder_rate if by_holder else 0.0))


def _on_a_grid(rates: tuple[float, ...], holders: int) -> list[float]:
    """Return what each replica sends. Holders and slow replicas are left over, and a row sends them the result."""
    grid = grid_for(len(rates), LINKS)
    assert grid is not None
    weights = grid_weights(rates) or (1,) * len(rates)
    row = sum(map(bool, weights)) // grid.rows
    cells = row * grid.rows
    left_over = math.ceil((len(rates) + holders - cells) / grid.rows)
    by_cell = 2 * (cells - 1) / cells + left_over / row
    return [by_cell if weight else 1.0 for weight in weights]
