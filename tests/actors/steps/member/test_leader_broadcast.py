"""Orders of a leader: numbered across processes, sent again if they were missed, named by each heartbeat."""

from __future__ import annotations

from typing import Any

import pytest

from actors.steps.consensus.leader_messages import Heartbeat, StartAveraging
from actors.steps.consensus.messages import Accept, Decided, Prepare
from actors.steps.rounds.led_slot import LeaderBroadcast
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.support.builders import context_of, decision_of, plan_of, sent, voters

ABC = voters(a=0, b=0, c=1)
CHANGE = decision_of(ABC)
PLAN = plan_of(6, 0, 1, {}, ())
AVERAGE = StartAveraging(6, 0, 2, 3, {}, {})
PROPOSE = Accept(6, 0, decision_of(ABC, slot=6))
LEAD = Prepare(6, 0, 2)


def table(usable: str = "abc", starts: int = 0) -> tuple[StepContext, LeaderBroadcast]:
    context = context_of(CHANGE, usable=usable)
    context.process.restart_count = starts
    return context, LeaderBroadcast(context)


def said(context: StepContext) -> list[Any]:
    """(Receiver, message), including messages to the leader itself."""
    found = sent(context.out, object)
    found += [("a", message) for message, _ in context.inbox]
    context.out.clear()
    context.inbox.clear()
    return sorted(found, key=lambda pair: pair[0])


@pytest.mark.parametrize(("starts", "first"), [(0, 1), (1, (1 << 32) + 1), (3, 3 * (1 << 32) + 1)])
def test_orders_of_each_process_have_higher_numbers_than_those_of_the_one_before(starts: int, first: int) -> None:
    _, broadcast = table(starts=starts)
    assert [broadcast.next(), broadcast.next()] == [first, first + 1]
    assert broadcast.number == first + 1


def test_an_order_goes_to_all_members_that_can_be_reached_and_to_the_leader_itself() -> None:
    context, broadcast = table("abx")
    broadcast.send_order(PLAN)
    assert said(context) == [("a", PLAN), ("b", PLAN)]


@pytest.mark.parametrize("order", [PLAN, AVERAGE], ids=["plan", "average"])
def test_a_member_that_missed_an_order_gets_it_again(order: Any) -> None:
    context, broadcast = table()
    broadcast.send_order(order)
    said(context)
    broadcast.resend("c")
    assert said(context) == [("c", order)]
    assert not broadcast.repeat(), "no heartbeat repeats it to all"


@pytest.mark.parametrize("order", [LEAD, PROPOSE], ids=["lead", "propose"])
def test_prepare_and_accept_are_repeated_to_all(order: Any) -> None:
    context, broadcast = table()
    broadcast.send_order(order)
    said(context)
    assert broadcast.repeat()
    assert said(context) == [("a", order), ("b", order), ("c", order)]
    broadcast.resend("c")
    assert said(context) == [], "it is not an order to follow"


def test_without_an_order_nothing_is_repeated() -> None:
    context, broadcast = table()
    assert not broadcast.repeat()
    broadcast.resend("b")
    broadcast.welcome("b")
    assert said(context) == []


def test_a_member_that_can_be_reached_again_gets_the_last_order_and_others_do_not() -> None:
    context, broadcast = table()
    broadcast.send_order(PROPOSE)
    said(context)
    broadcast.welcome("b")
    broadcast.welcome("x")
    assert said(context) == [("b", PROPOSE)]


@pytest.mark.parametrize("starts", [0, 2])
def test_a_heartbeat_has_the_number_of_the_last_order_and_0_if_there_is_none(starts: int) -> None:
    context, broadcast = table("ab", starts)
    broadcast.heartbeat(wants_reports=True, steps_down=False)
    assert said(context)[-1] == ("b", Heartbeat(6, 0, 0, wants_reports=True, steps_down=False))
    number = broadcast.next()
    broadcast.heartbeat(wants_reports=False, steps_down=True)
    assert said(context)[-1] == ("b", Heartbeat(6, 0, number, wants_reports=False, steps_down=True))


def test_a_decision_is_sent_to_old_and_new_members() -> None:
    context, broadcast = table("abdefgxy")
    decision = decision_of(voters(a=0, d=0, e=0, f=0, g=0, x=1), slot=6)
    broadcast.announce(Decided(decision))
    assert sent(context.out, Decided) == [(to, Decided(decision)) for to in "bdefgx"], "c cannot be reached"
    assert not context.inbox
