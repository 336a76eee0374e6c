"""A lab that has to go stays until the others know which commit is the last."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from actors.steps.club.departures import Handover
from actors.steps.member.interruption import PASSES_S, STEP_S
from actors.steps.recovery.checkpoint_messages import HandingOver
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.shared import effects
from actors.steps.shared.events import Interrupted
from tests.actors.steps.support import parts


class ReadyMember:
    """Has reported the step under way as ready, and then gets its notice. Its snapshot is written at once."""

    def __init__(self):
        self.context = parts.context(layout=(1, 1, 1))
        slot = self.context.paxos.slot
        self.context.plan.last_order = (slot, 1, 2)
        self.context.plan.reported = SimpleNamespace(slot=slot, ballot=1, number=2)
        self.saves = []
        self.saver = SimpleNamespace(settled=False, save_now=lambda: self.saves.append(self.context.now))
        self.saver.limit_s = CheckpointSaver(self.context).limit_s
        snapshots = SimpleNamespace(is_paused=False, save_now=lambda: True)
        self.part = Handover(self.context, snapshots, SimpleNamespace(is_busy=False), self.saver)
        self.part.interrupt(Interrupted())

    def wait(self, seconds):
        for _ in range(round(seconds)):
            self.context.now += 1
            self.part.poll("interrupted", "")

    @property
    def has_gone(self):
        return bool(parts.wanted(self.context, effects.Departed))


def test_the_checkpoint_is_written_although_the_others_need_minutes_for_the_step_under_way():
    member = ReadyMember()
    member.wait(4 * STEP_S)
    assert not member.has_gone and not member.saves

    member.context.plan.reported = None
    member.wait(10)
    assert member.saves and parts.mail(member.context, HandingOver) and not member.has_gone

    member.saver.settled = True
    member.wait(2 * parts.BEAT)
    assert member.has_gone


@pytest.mark.parametrize("order", [(1, 3), (2, 1)], ids=["of the same leader", "of another"])
def test_it_does_not_wait_for_a_step_that_a_later_order_has_begun_again(order):
    member = ReadyMember()
    member.context.plan.last_order = (member.context.paxos.slot, *order)
    member.wait(1)
    assert member.saves and parts.mail(member.context, HandingOver)


def test_it_does_not_wait_for_that_step_for_ever():
    member = ReadyMember()
    member.wait(PASSES_S + 1)
    assert member.has_gone


@pytest.mark.parametrize("held", [-1, 0], ids=["no weights", "initial weights"])
@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_member_that_a_kill_has_left_without_the_commit_does_not_wait_for_a_checkpoint(has_snapshot, held):
    member = ReadyMember()
    context = member.context
    context.plan.reported = None
    context.held.built = True
    context.held.commit = held
    context.saved.snapshots = frozenset([(0, context.step)] * has_snapshot)
    member.wait(3 * parts.BEAT)
    assert member.has_gone != has_snapshot


def test_a_member_that_still_applies_the_last_update_stays_for_the_checkpoint():
    member = ReadyMember()
    context = member.context
    context.plan.reported = None
    context.held.built = True
    context.held.commit = context.step - 1
    context.held.applying = SimpleNamespace(commit=context.step)
    member.wait(3 * parts.BEAT)
    assert member.saves and not member.has_gone
