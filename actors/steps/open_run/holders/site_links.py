"""What the passes of a pipeline ask of the link that a site's machines share. Pure.

A microbatch crosses that link wherever its route enters or leaves the site: forward in one direction, and backward in
the other. So a GPU that works between homes takes twice as much of it as a GPU of the last stage.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import pairwise
from typing import NamedTuple

from actors.steps.consensus.decision import Decision


class Worker(NamedTuple):
    """A replica, and how much it computes."""

    stage: int
    work: float
    """In any unit."""
    site: str | None
    """None for a contributor."""


def link_of(decision: Decision, peer: str) -> str | None:
    """Return the `Worker.site` of a member. Founders whose certificates name no site are taken to be in one place."""
    return None if peer in decision.contributors else decision.group_by_peer.get(peer, "")


def crossings(stages: int, workers: Iterable[Worker]) -> dict[str, float]:
    """Return site -> how often a token takes each direction of its link, if routes mix all replicas."""
    totals = [0.0] * stages
    at_site: defaultdict[str, list[float]] = defaultdict(lambda: [0.0] * stages)
    for worker in workers:
        totals[worker.stage] += worker.work
        if worker.site is not None:
            at_site[worker.site][worker.stage] += worker.work
    found = {}
    for site, work in at_site.items():
        shares = [own / total if total else 0.0 for own, total in zip(work, totals, strict=True)]
        found[site] = sum(before * (1 - after) + (1 - before) * after for before, after in pairwise(shares))
    return found
