"""Who may say what about whom."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from actors.messaging.registry import message_classes
from actors.run_events.participant import ClaimRefused
from actors.steps.consensus.commit_record import Traffic
from actors.steps.consensus.leader_messages import ReportUpdate, StartAveraging
from actors.steps.consensus.membership_messages import StateAttestation
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.consensus.schema import Message
from actors.steps.pipeline.messages import Backward, Forward, MicrobatchDone, MicrobatchLate, PipelineDone
from actors.steps.recovery.checkpoint_messages import PartWritten, StageComplete
from actors.steps.sender_rules import RULES, all_rules
from actors.steps.shared.shard_jobs import Purpose
from tests.actors.steps.support.builders import (
    Desk,
    context_of,
    decision_of,
    enlist_of,
    join_of,
    prepared_of,
    report_of,
    reported,
    voters,
)

MEMBERS = voters(a=0, b=0, c=1, d=1)
DECISION = decision_of(MEMBERS, assignments={**{m.peer_id: (m.stage,) for m in MEMBERS}, "x": (1,)})
ROUTE = PlannedRoute((6, 0, 1), "b", ("a", "c"))


def test_every_message_has_a_rule() -> None:
    def leaves(base):
        return {leaf for derived in base.__subclasses__() for leaf in leaves(derived) or [derived]}

    assert set(all_rules()) == set(message_classes()) == leaves(Message)


@pytest.mark.parametrize(
    ("message", "senders"),
    [
        (Forward(3, 0, Purpose.TRAIN, 0, ROUTE), "b"),
        (Forward(3, 0, Purpose.TRAIN, 1, ROUTE), "a"),
        (Backward(3, 0, 0, 1.0, ROUTE), "c"),
        (PipelineDone(3, 0, Purpose.TRAIN, 1.0, ROUTE), "a"),
        (PipelineDone(3, 0, Purpose.VALIDATE, 1.0, ROUTE), "c"),
        (MicrobatchDone(3, 0, Purpose.TRAIN, 1.0, ROUTE), "ab"),
        (MicrobatchLate(3, 0, Purpose.TRAIN, ROUTE, "a"), "abc"),
        (MicrobatchLate(3, 0, Purpose.TRAIN, ROUTE, "d"), ""),
        (StateAttestation(6, 0, "x", 1, 3), "cd"),
        (StateAttestation(6, 0, "c", 1, 3), "d"),
        (PartWritten(0, 3, 1, 0, b""), "cd"),
        (StageComplete(0, 3, 0, b""), "ab"),
    ],
    ids=str,
)
def test_a_message_comes_from_those_that_can_know_it(message: Any, senders: str) -> None:
    context = context_of(DECISION, "e", validation_microbatches=2)
    rule = RULES[type(message)]
    assert rule is not None
    assert "".join(peer for peer in "abcd" if not rule(context, peer, message)) == senders


@pytest.mark.parametrize(
    "message",
    [
        Forward(3, 4, Purpose.TRAIN, 0, ROUTE),
        Forward(3, -1, Purpose.TRAIN, 0, ROUTE),
        Forward(3, 2, Purpose.VALIDATE, 0, ROUTE),
        Forward(3, 0, Purpose.TRAIN, 3, ROUTE),
        ReportUpdate(6, 0, report_of(counted=(0, 4))),
        ReportUpdate(6, 0, report_of(tokens_per_s=math.inf)),
        ReportUpdate(6, 0, report_of(tokens_per_s=math.nan)),
        ReportUpdate(6, 0, report_of(tokens_per_s=-1.0)),
        prepared_of((0, 1 << 40)),
        prepared_of(tokens_per_s=math.inf),
        prepared_of(traffic=Traffic({1: 5})),
        StartAveraging(6, 0, 2, 3, {0: ("a", "b"), 1: ("a", "c")}, {}),
        StartAveraging(6, 0, 2, 3, {0: ("a", "x")}, {}),
        StartAveraging(6, 0, 2, 3, {0: ("a", "a")}, {}),
    ],
    ids=str,
)
def test_values_are_possible_in_the_run(message: Any) -> None:
    context = context_of(DECISION, "a", validation_microbatches=2)
    rule = RULES[type(message)]
    assert rule is not None and rule(context, "b", message)


def test_nobody_takes_the_name_of_another() -> None:
    context = context_of(DECISION, "a")
    context.peers.names["x"] = "X"
    for asks in (join_of, enlist_of):
        rule = RULES[type(asks("x", 1))]
        assert rule is not None
        assert not rule(context, "x", asks("x", 1))
        assert rule(context, "x", replace(asks("x", 1), name="A"))


def test_who_breaks_a_rule_is_named_once_for_each_class_of_messages_and_nothing_changes() -> None:
    desk = Desk("a", DECISION)
    wrong = ReportUpdate(6, 0, report_of(tokens_per_s=math.inf))
    (event,) = reported(desk.hear("c", wrong), ClaimRefused)
    assert event.sentence == "a message of C (stage 1) is ignored (ReportUpdate): it computes inf tokens/s"
    assert desk.hear("c", wrong) == []
    assert reported(desk.hear("d", wrong), ClaimRefused)
