"""If voters may lie, replicas sign the average that they hold, so that voters of other stages can check a commit.

Otherwise a leader could name an average that does not exist: the replicas of one stage are too few to outvote it.
Where replicas report different averages, signed sums prove who is wrong; see `consensus/evidence.py`. A commit's
*holders* are the replicas that hold its averages. Each voter checks their signatures with `averages_error`, and the
leader finds the replicas that are provably wrong with `disproved`.

Two things are signed, both as a `SignedSum`. A replica's *statement* names its whole average, and goes to the voters
with the proposal. A *signed sum* is that of one chunk, by the replica that has added it (its owner), and exists only in
an average that is repeated after a mismatch.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from actors.steps.averaging.ownership import owner_of
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.digests import digest
from actors.steps.consensus.leader_messages import ReadyToCommit, StartAveraging
from actors.steps.consensus.proof import DecisionProofs
from actors.steps.consensus.receipts import Work
from actors.steps.consensus.signed_sum import SignedSum
from actors.steps.shared.arrays import average_digest, same_squares
from actors.steps.shared.policies import ReduceTree
from actors.steps.shared.step_state import StepContext

TOLERANCE = 1e-5
"""The tolerance between sums of squares. A leader is stricter."""
SIGNED_TWO = "it has signed two sums"


def statement(average_hash: str, squares: float, group: Iterable[str], counted: Work) -> SignedSum:
    """Return what a replica signs: the average, who has made it, and from which microbatches."""
    return SignedSum(0, digest((average_hash, {peer: sorted(counted.get(peer, ())) for peer in group})), squares)


def statement_of(
    context: StepContext, peer: str, said: tuple[str, float], group: Iterable[str], counted: Work, length: int
) -> SignedSum:
    """Return what one replica signs, where `said` is the average's hash and its sum of squares.

    With cut orders (`cut_orders.py`) a replica knows no work but its own, so its statement covers only that.
    """
    if not context.cuts_orders:
        return statement(*said, group, counted)
    return SignedSum(0, digest((said[0], " ".join(group), sorted(counted.get(peer, ())), length)), said[1])


def sign_average(context: StepContext, said: SignedSum) -> SignedSum:
    """Sign a statement for the present slot. Its ballot and number are -1, which no averaging round has."""
    return context.proofs.sign_sum((context.paxos.slot, -1, -1), 0, said)


def has_signed(context: StepContext, peer: str, said: SignedSum, signed: SignedSum | None, tolerance: float) -> bool:
    """Whether a replica has signed a statement in the present slot."""
    if signed is None or signed.digest != said.digest or not same_squares(signed.squares, said.squares, tolerance):
        return False
    return context.proofs.is_sum((context.paxos.slot, -1, -1), 0, peer, signed)


def averages_error(context: StepContext, leader: str, decision: Decision, signed: Mapping[str, SignedSum]) -> str:
    """Return why a commit does not follow from what its holders have signed; empty if it does.

    Of each stage, one signature more is checked than voters may lie.
    """
    assert decision.record is not None
    enough = context.view.tolerated + 1
    work = decision.work
    total = 0.0
    holders = frozenset(decision.holders)
    microbatches = list(range(context.setup.num_microbatches * (decision.step - context.step)))
    for stage, average_hash in decision.averages.items():
        replicas = context.view.replicas(stage)
        group = [replica.peer_id for replica in replicas if replica.peer_id in holders]
        if group == [leader] and len(replicas) > enough:
            return f"its leader would be the only holder of stage {stage}"
        if sorted(index for peer in group for index in work.get(peer, ())) != microbatches:
            return f"stage {stage} has not counted each microbatch once"
        squares = signed[group[0]].squares if group[0] in signed else 0.0
        for peer in group[:enough]:
            expected = statement_of(context, peer, (average_hash, squares), group, work, decision.step - context.step)
            if not has_signed(context, peer, expected, signed.get(peer), TOLERANCE):
                return f"the replicas of stage {stage} have not signed this average"
        total += squares
    norm = decision.record.grad_norm or 0.0
    return "" if same_squares(total, norm * norm, TOLERANCE) else "its norm does not follow from the signed averages"


def disproved(
    proofs: DecisionProofs,
    order: StartAveraging,
    reports: Mapping[str, ReadyToCommit],
    grid_of: Callable[[int], ReduceTree | None] = lambda replicas: None,
    seated: Callable[[Sequence[str], tuple[int, ...]], tuple[tuple[str, ...], ReduceTree | None]] | None = None,
) -> dict[str, str]:
    """Return replica -> reason, for those that the signed sums of an average prove wrong. It needs no majority.

    A replica is wrong if its report does not follow from signed sums while another one's does. An owner is wrong if two
    such reports have different sums of its chunk.

    The owners follow from the replicas' places, and in a large stage from their tree (grid). `seated` returns both for
    a group with these weights. Without it, `grid_of` gives the grid.
    """
    reasons: dict[str, str] = {}
    for stage, group in order.groups.items():
        if len({(reports[peer].average_hash, reports[peer].sum_of_squares) for peer in group}) == 1:
            continue
        weights = order.weights_of(stage)
        places, grid = seated(group, weights) if seated else (group, grid_of(len(group)))
        owner = partial(owner_of, group=places, weights=weights, grid=grid)
        claims = {
            peer: _Claim(reports[peer].average_hash, reports[peer].sum_of_squares, reports[peer].sums) for peer in group
        }
        # Most claims are equal, so each distinct one is verified only once.
        proven_claims = {claim for claim in set(claims.values()) if _is_proven(proofs, order, owner, claim)}
        proven = [peer for peer in group if claims[peer] in proven_claims]
        for peer in group:
            if proven and peer not in proven:
                reasons[peer] = "its average is not the one that the replicas of its stage have signed"
        for chunk, sums in enumerate(zip(*(reports[peer].sums for peer in proven), strict=False)):
            if len(set(sums)) > 1:
                reasons[owner(chunk)] = f"{SIGNED_TWO} for chunk {chunk} of the average"
                break
    return reasons


class _Claim(NamedTuple):
    """What a report says about the average."""

    average_hash: str
    sum_of_squares: float
    sums: tuple[SignedSum, ...]


def _is_proven(proofs: DecisionProofs, order: StartAveraging, owner: Callable[[int], str], report: _Claim) -> bool:
    """Whether hash and norm in a report follow from sums that their owners have signed in this round."""
    sums = report.sums
    number = (order.slot, order.ballot, order.number)
    return (
        {signed.chunks for signed in sums} == {len(sums)}
        and average_digest(signed.digest for signed in sums) == report.average_hash
        and math.isfinite(report.sum_of_squares)
        and same_squares(sum(signed.squares for signed in sums), report.sum_of_squares)
        and all(proofs.is_sum(number, chunk, owner(chunk), signed) for chunk, signed in enumerate(sums))
    )
