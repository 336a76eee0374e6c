"""Missed decisions come in pages that fit into a message."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.messaging.registry import build_registry
from actors.steps.consensus.message_size import MAX_BYTES, MAX_ENTRIES
from actors.steps.consensus.messages import Decided, DecisionRequest
from actors.steps.consensus.proof import MAX_KEPT_BYTES
from actors.steps.shared.effects import Committed
from actors.transport.wire import fields, schema
from tests.actors.steps.support.builders import Desk, commit_of, decision_of, sent, voters
from tests.actors.steps.support.signatures import proof_by

REGISTRY = build_registry()
ABC = voters(a=0, b=0, c=1)
KNOWN = decision_of(ABC)
LEFT = tuple(f"{key:064}" for key in range(1500))
"""Holders that are no members any more make a decision large, although its roster is small."""


def ahead(kinds: str, me: str = "a") -> Desk:
    """Return a member that has taken large decisions: `v` for each change of view, `c` for each commit."""
    desk, known = Desk(me, KNOWN), KNOWN
    for kind in kinds:
        slot, view = known.slot + 1, known.view_number
        if kind == "v":
            one = decision_of(ABC, slot=slot, step=known.step, view=view + 1)
        else:
            one = replace(commit_of(ABC, slot=slot, step=known.step + 1), view_number=view)
        one = replace(one, holders=(*LEFT, *one.holders))
        desk.hear("b", Decided(one, proof_by(known.view, one)))
        known = one
    return desk


def converse(asker: Desk, name: str, other: Desk, others_name: str = "a") -> list[object]:
    """Pass requests and answers through the encoder until there are none; return the effects of the one who asks."""
    requests, done = [DecisionRequest(asker.core.context.decision.slot)], []
    for request in requests:
        assert len(requests) < 20
        for _, answer in sent(other.hear(name, request), Decided):
            done += (effects := asker.hear(others_name, REGISTRY.decode(REGISTRY.encode(answer))))
            requests += [one for _, one in sent(effects, DecisionRequest)]
    return done


def test_a_member_gets_more_than_a_message_holds_from_a_single_other_with_all_records() -> None:
    other, member = ahead("cvccvvccvcccvc"), Desk("c", KNOWN)
    done = converse(member, "c", other)
    assert member.core.context.decision == other.core.context.decision
    assert sum(isinstance(effect, Committed) for effect in done) == 9


def test_a_newcomer_follows_the_pages_from_the_decision_of_its_ticket() -> None:
    other = ahead("vvcvvvcvvvvvvc")
    trusted = other.core.context.proofs.view_changes[1].decision
    newcomer = Desk("x", None, held=-1, trusted_decision=trusted.reference)
    converse(newcomer, "x", other)
    assert newcomer.core.context.decision == other.core.context.decision


@pytest.mark.parametrize("witnesses", ["a", "ab"])
def test_who_missed_more_than_is_kept_takes_the_newest_decision_of_two_others(witnesses: str) -> None:
    member = Desk("c", KNOWN)
    for name in witnesses:
        other = ahead("v" * 18 + "c" * 20, name)
        converse(member, "c", other, name)
    member.wait(11.0)
    assert member.core.context.decision == (other.core.context.decision if len(witnesses) > 1 else KNOWN)
    assert sum(one.weight for one in other.core.context.proofs.recent) <= MAX_KEPT_BYTES


def test_a_large_answer_is_not_repeated_at_once() -> None:
    other = ahead("c")
    assert [len(sent(other.hear("x", DecisionRequest(-1)), Decided)) for _ in range(2)] == [1, 0]
    other.wait(1.0)
    assert sent(other.hear("x", DecisionRequest(-1)), Decided)


def test_sizes_are_close_upper_bounds_of_what_the_encoder_makes() -> None:
    assert (MAX_BYTES, MAX_ENTRIES) == (schema.MAX_HEADER, fields.MAX_ENTRIES)
    context = ahead("c").core.context
    assert 0.9 < len(REGISTRY.encode(context.decided)) / context.decided.proven.weight <= 1
