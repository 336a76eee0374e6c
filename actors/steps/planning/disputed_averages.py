"""Which replicas are provably wrong about their stage's average; see `schema/signed_sum.py`. Pure functions."""

from __future__ import annotations

import math
from collections.abc import Mapping

from actors.steps.averaging.ownership import owner_of
from actors.steps.consensus.leader_messages import ReadyToCommit, StartAveraging
from actors.steps.consensus.proof import DecisionProofs
from actors.steps.core.arrays import average_digest, same_squares


def disproved(proofs: DecisionProofs, order: StartAveraging, reports: Mapping[str, ReadyToCommit]) -> dict[str, str]:
    """Return replicas that the signed sums of a round prove wrong -> how. It needs no majority."""
    found: dict[str, str] = {}
    for stage, group in order.groups.items():
        if len({(reports[peer].average_hash, reports[peer].sum_of_squares) for peer in group}) == 1:
            continue
        proven = [peer for peer in group if _is_proven(proofs, order, stage, reports[peer])]
        for peer in group:
            if proven and peer not in proven:
                found[peer] = "its average is not the one that the replicas of its stage have signed"
        for chunk, sums in enumerate(zip(*(reports[peer].sums for peer in proven), strict=False)):
            if len(set(sums)) > 1:
                found[_owner(order, stage, chunk)] = f"it has signed two sums for chunk {chunk} of the average"
                break
    return found


def _owner(order: StartAveraging, stage: int, chunk: int) -> str:
    return owner_of(chunk, order.groups[stage], order.weights_of(stage))


def _is_proven(proofs: DecisionProofs, order: StartAveraging, stage: int, report: ReadyToCommit) -> bool:
    """Whether hash and norm in a report follow from sums that their owners have signed in this round."""
    sums, number = report.sums, (order.slot, order.ballot, order.number)
    return (
        {one.chunks for one in sums} == {len(sums)}
        and average_digest(one.digest for one in sums) == report.average_hash
        and math.isfinite(report.sum_of_squares)
        and same_squares(sum(one.squares for one in sums), report.sum_of_squares)
        and all(proofs.is_sum(number, chunk, _owner(order, stage, chunk), one) for chunk, one in enumerate(sums))
    )
