"""Ray's head keeps the first decision of a slot, and whoever comes later learns the newest one."""

from __future__ import annotations

import asyncio

from actors.participant import head_decisions
from actors.participant.head_decisions import KEPT, store_decision
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.proof import Proof, ProvenDecision


class Head:
    """Its first `failures` writes take effect, but their answers are lost."""

    def __init__(self, failures=0):
        self.values = {}
        self.failures = failures

    async def add(self, number, value):
        self.values.setdefault(number, value)
        self.failures -= 1
        if self.failures >= 0:
            raise ConnectionError

    async def numbers(self):
        return list(self.values)

    async def get(self, number):
        return self.values.get(number)

    async def delete(self, number):
        del self.values[number]


def stored(head, slot, side):
    """Return the slot and the side of the decision that counts."""
    decision = Decision(slot, 1, (Voter("ab" * 32, 1, side, 0),), slot)
    newest = asyncio.run(store_decision(head, ProvenDecision(decision, Proof())))[-1].decision
    return newest.slot, newest.members[0].name


def test_the_side_that_comes_second_gets_the_decision_of_the_first():
    head = Head()
    assert [stored(head, 5, "left"), stored(head, 5, "right")] == [(5, "left"), (5, "left")]


def test_a_slot_whose_decision_was_deleted_cannot_be_decided_again():
    head = Head()
    for slot in range(1, 20):
        stored(head, slot, "left")
    assert stored(head, 2, "right") == (19, "left")
    assert len(head.values) == KEPT


def test_a_write_whose_answer_was_lost_still_counts(monkeypatch):
    monkeypatch.setattr(head_decisions, "RETRY_S", 0.0)
    assert stored(Head(failures=2), 5, "left") == (5, "left")
