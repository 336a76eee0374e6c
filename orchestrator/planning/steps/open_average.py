"""The traffic of an open stage's average, whose holders have no part of their own.

They may add chunks over the lab's link. In a flowing round, each sum enters the lab once, and both directions count.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

from actors.steps.averaging.ownership import sent_vectors, weights_for
from actors.steps.large_mesh.grid import grid_for, grid_weights
from actors.steps.large_mesh.size import LINK_SHARE
from actors.steps.open_run.flowing.link_shares import Party, StageShares, round_shares
from actors.steps.shared.arrays import CHUNK
from actors.steps.shared.setup import StepSetup
from sharding.plan.memory import FP32

LINKS = int(LINK_SHARE * StepSetup.max_links)
MOST_WITHOUT_GRID = LINKS + 1
"""With more replicas that have a part, a stage of a large run averages on a grid."""
CHECKED_CHUNKS = 2
"""A founder fetches the terms of this many chunks from each home that adds."""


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


@dataclass(frozen=True)
class OpenStage:
    """The members of a stage that has homes. Rates are in bytes per second."""

    nbytes: float
    """The size of a part."""
    parameters: float
    homes: tuple[tuple[float, float], ...]
    """The uplink and the downlink of each."""
    lab_parts: int = 0
    """The lab's machines that compute."""
    holders: int = 0
    lab_link: tuple[float, float] | None = None
    """This stage's share of the lab's uplink and downlink. Without a lab, each holder has a link without a limit."""


@dataclass(frozen=True)
class StageTraffic:
    """The vectors that pass each link in one stage's average. Each pair has those sent, and those received."""

    replicas: tuple[tuple[float, float], ...]
    lab: tuple[float, float]


@lru_cache(maxsize=1024)
def round_traffic(stages: tuple[OpenStage, ...], host_s: float) -> tuple[StageTraffic, ...]:
    """Return the traffic of each stage's homes and lab, with checks of sums. `host_s`: the least time of an average."""
    distinct = list(dict.fromkeys(stages))
    shares = dict(zip(distinct, round_shares([_parties(stage) for stage in distinct], host_s), strict=True))
    return tuple(_with_checks(stage, shares[stage]) for stage in stages)


def _parties(stage: OpenStage) -> Sequence[Party]:
    """The homes come first."""
    homes = [Party(up / stage.nbytes, down / stage.nbytes) for up, down in stage.homes]
    if stage.lab_link is None:
        return homes + [Party(math.inf, math.inf, parts=0)] * stage.holders
    if not (stage.lab_parts or stage.holders):
        return homes
    up, down = stage.lab_link
    return [*homes, Party(up / stage.nbytes, down / stage.nbytes, stage.lab_parts, stage.holders)]


def _with_checks(stage: OpenStage, shares: StageShares) -> StageTraffic:
    count = len(stage.homes)
    has_lab = stage.lab_link is not None and len(shares.traffic) > count
    lab_sent, lab_received = shares.traffic[count] if has_lab else (0.0, 0.0)
    parts = count + stage.lab_parts
    homes = []
    for (sent, received), share in zip(shares.traffic[:count], shares.shares, strict=False):
        terms = 0.0
        if has_lab and parts > 1:
            # The adder's own term is not rounded.
            checked_share = min(share, CHECKED_CHUNKS * CHUNK / stage.parameters)
            terms = checked_share * (parts - 1 + FP32 * stage.parameters / stage.nbytes)
        homes.append((sent + terms, received))
        lab_received += terms
    return StageTraffic(tuple(homes), (lab_sent, lab_received))
