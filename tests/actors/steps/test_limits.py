"""What grows is refused in words before it is too large for a message, or is forgotten where that does no harm."""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import replace

import pytest

from actors.messaging.registry import build_registry
from actors.steps.consensus.acceptor_state import Proposal
from actors.steps.consensus.commit_record import MAX_SLICES, CommitRecord, StepProfile, StepTimeline
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.messages import Accept, Decided, Promise
from actors.steps.consensus.planned_route import RouteTable
from actors.steps.consensus.proof import Proof
from actors.steps.consensus.room import MAX_FOR_NEWCOMERS, MAX_PROFILES, USUAL_NAME, RunShape
from actors.steps.consensus.signed_sum import SignedSum
from actors.steps.consensus.timeline import MAX_ROLLBACKS
from actors.steps.recovery.admission_queue import StageDenial
from actors.steps.recovery.rollback import NoRollback, snapshot_rollback
from actors.steps.recovery.view_change import next_view
from actors.steps.shared import events
from actors.steps.shared.step_state import MAX_GONE
from tests.actors.steps.support.builders import (
    Desk,
    context_of,
    decision_of,
    enlist_of,
    report_of,
    survey_of,
    voters,
    waiting_of,
)

ABC = voters(a=0, b=0, c=1)


def largest_messages(shape: RunShape, count: int) -> list[object]:
    members = tuple(Voter(f"{n:064}", 1 << 41, f"{n:0{USUAL_NAME}}", n % shape.stages) for n in range(count))
    ids, names, replicas = [m.peer_id for m in members], [m.name for m in members], count // shape.stages
    timeline = StepTimeline(0.1, "F" * MAX_SLICES, "s" * MAX_SLICES)
    record = CommitRecord(
        *(10**6, 10**6, 2.5, 0.7, 1.0, 0.1, 10**6, 9.5, 2.5, names[0]),
        {name: list(range(n // shape.stages, shape.microbatches, replicas)) for n, name in enumerate(names)},
        *(dict.fromkeys(names, "0" * 64), dict.fromkeys(names, 0.5), dict.fromkeys(range(shape.stages), 1 << 40)),
        *(1 << 40, 1 << 40, names, {m.name: m.stage for m in members}),
        profiles=dict.fromkeys(
            names[:MAX_PROFILES], StepProfile(arriving=dict.fromkeys(names[:8], 1), timeline=timeline)
        ),
    )
    signatures = dict.fromkeys(range(count), bytes(64))
    decision = Decision(10**6, 10**6, members, 10**6, record, dict.fromkeys(range(shape.stages), "0" * 32), tuple(ids))
    decision = replace(decision, assignments=dict.fromkeys(ids, (0,)), receipts=signatures)
    proof, row = Proof(1, 0, signatures), (10**6, 1 << 40, 1 << 40, *[count] * (1 + shape.stages))
    routes = RouteTable(*(dict.fromkeys(range(n), row) for n in (shape.microbatches, shape.validation_microbatches)))
    report = report_of(counted=dict.fromkeys(range(shape.microbatches), 2.5), unreachable=tuple(ids))
    averages = dict.fromkeys(ids, SignedSum(1, bytes(32), 0.5, bytes(64))) if shape.liars else {}
    return [
        Decided(decision, proof),
        Accept(1, 1, decision, (), proof, None, averages),
        Promise(1, 1, Proposal(0, decision, proof), report),
        Promise(1, 1, None, replace(report, routes=routes)),
    ]


@pytest.mark.parametrize(("stages", "liars"), [(1, 0), (4, 1), (32, 0)])
@pytest.mark.slow
def test_the_largest_runs_that_may_begin_can_send_their_messages(stages: int, liars: int) -> None:
    shape = RunShape(stages, 256, 8, liars)
    members = bisect_left(range(10_000), True, key=lambda count: not shape.can_begin(count)) - 1
    most = bisect_left(range(10**5), True, key=lambda n: not replace(shape, microbatches=n).can_begin(64)) - 1
    assert members > 900 and most > 1600
    for message in (*largest_messages(shape, members), *largest_messages(replace(shape, microbatches=most), 64)):
        assert build_registry().encode(message)


@pytest.mark.parametrize(("keys", "denied"), [(20_000, {}), (MAX_FOR_NEWCOMERS // 2, {"x": StageDenial.NO_ROOM})])
def test_a_newcomer_is_denied_only_before_the_roster_outgrows_its_limit(
    keys: int, denied: dict[str, StageDenial]
) -> None:
    known, left = decision_of(ABC), {f"{key:032}": f"{key:064}" for key in range(keys)}
    known = replace(known, tickets=left, assignments={**known.assignments, **dict.fromkeys(left.values(), (0,))})
    context = context_of(known, usable="abcx")
    waiting = waiting_of(context)
    waiting.receive("x", enlist_of("x"))
    change = next_view(context, waiting, survey_of(context, **dict.fromkeys("abc", report_of())), idle=True)
    assert change.denied == denied and (change.decision is None) is bool(denied)


def test_the_rollback_after_the_last_one_is_refused_with_the_remedy() -> None:
    context = context_of(decision_of(ABC, rollbacks=((3, 2),) * MAX_ROLLBACKS), usable="abc")
    reports = survey_of(context, **dict.fromkeys("abc", report_of(snapshots=(2,))))
    result = snapshot_rollback(context, reports, waiting_of(context), [1])
    assert isinstance(result, NoRollback) and "4,096 rollbacks. Resume" in result.reason


def test_participants_that_have_long_gone_are_forgotten_unless_they_have_a_vote() -> None:
    desk = Desk("b", decision_of(ABC))
    for peer in ("c", *map(str, range(2 * MAX_GONE))):
        desk.core.handle(0.0, events.PeerUp(peer, peer, f"ticket {peer}"))
        desk.core.handle(0.0, events.PeerLost(peer, "dead", gone=True))
    peers = desk.core.context.peers
    assert list(peers.gone) == ["c", *map(str, range(MAX_GONE, 2 * MAX_GONE))] == list(peers.tickets)
    assert max(len(known) for known in vars(peers).values()) <= MAX_GONE + len(ABC)
