"""The averages of a flowing round, by the leader's rule: each sum enters the lab once, and both directions count."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

from actors.steps.open_run.flowing.link_shares import Party, StageShares, round_shares
from actors.steps.shared.arrays import CHUNK
from sharding.plan.memory import FP32

CHECKED_CHUNKS = 2
"""A founder fetches the terms of this many chunks from each home that adds."""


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
