"""Which nodes a driver takes for sick, and what it does about them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.interface.status import Event
from actors.run_events.checkpoints import CheckpointNotWritten, StoreFailed
from actors.run_events.nodes import NodeSick, ReplacingIsFutile
from actors.run_events.parameters import StateNotStored
from actors.run_events.participant import StateDropped
from actors.run_events.planning import MemberExcluded, MemberSuspended
from actors.run_events.storage import AcceptorStateSaved, SnapshotNotSaved, VotesInMemory
from orchestrator.run.elastic.growth import DISMISS_AGAIN_S, Growth
from orchestrator.run.elastic.node_health import RECOVERED_S, NodeHealth
from orchestrator.run.elastic.observation import Dismiss, Kill, NodeState, Observation, ParticipantState, Start
from sharding.config import LayoutConfig

FULL = VotesInMemory("a", "No space left on device")


def member(name, stage=0, *, is_member=True):
    """Each has the node of its name."""
    return ParticipantState(name, name, "training", stage, is_member, view=1)


def seen(participants, free="", **events):
    nodes = {one.node: NodeState(one.node, 0) for one in participants} | {name: NodeState(name, 1) for name in free}
    return Observation(nodes, participants, None, [Event.of(event, 0.0, name) for name, event in events.items()])


PAIR = (member("a"), member("b", 1))


@pytest.mark.parametrize(
    ("events", "needed"),
    [
        ({"a": SnapshotNotSaved(1, 0, "Read-only file system")}, 2),
        ({"a": StoreFailed("a", "No space left on device")}, 2),
        ({"a": StateDropped("a", "its process died")}, 3),
        ({"b": MemberSuspended(1, "a (stage 0)", 4)}, 3),
        ({"b": MemberExcluded(1, "a (stage 0)", "it is late")}, 6),
    ],
)
def test_repeated_incidents_make_a_node_sick_until_they_end(events, needed):
    health = NodeHealth()
    for incident in range(needed):
        assert not health.sick
        said = [one for second in range(3) for one in health.note(60 * incident + second, seen(PAIR, **events))]
    assert [(type(event), event.participants) for event in said] == [(NodeSick, ("a",))]
    list(health.note(60 * needed + RECOVERED_S, seen(PAIR)))
    assert not health.sick


@pytest.mark.parametrize(
    ("event", "apart_s"),
    [
        (StateDropped("a", "the run goes back", planned=True), 60),
        (SnapshotNotSaved(1, 0, "the disk is busy", skipped=True), 60),
        (StateDropped("a", "its process died"), 2000),
    ],
)
def test_planned_and_rare_incidents_do_not(event, apart_s):
    health = NodeHealth()
    assert not [one for number in range(9) for one in health.note(apart_s * number, seen(PAIR, a=event))]


def test_a_survivor_is_not_blamed_for_the_steps_in_which_others_were_lost():
    health = NodeHealth()
    lost = replace(member("c"), silent_s=1.0)
    look = seen([*PAIR, lost], b=MemberExcluded(1, "a (stage 0)", "it cannot reach c, and nobody else says so"))
    assert not [one for minute in range(9) for one in health.note(60 * minute, look)]


def test_a_disk_that_is_full_for_a_moment_costs_no_node():
    health = NodeHealth()
    looks = {0: seen(PAIR, a=FULL), 5: seen(PAIR, a=AcceptorStateSaved("a")), 20: seen(PAIR)}
    assert not [one for now, look in looks.items() for one in health.note(now, look)]


def test_a_store_that_fails_for_all_costs_no_node_and_hides_no_later_trouble():
    health = NodeHealth()
    failed = CheckpointNotWritten(5, "timed out")
    looks = {0: seen(PAIR, a=failed, b=failed), 900: seen(PAIR, a=failed), 901: seen(PAIR, b=failed)}
    assert [type(one) for now, look in looks.items() for one in health.note(now, look)] == [ReplacingIsFutile]
    looks = {2000: seen(PAIR, a=FULL), 2010: seen(PAIR)}
    assert [type(one) for now, look in looks.items() for one in health.note(now, look)] == [NodeSick]


def act(growth, now, look):
    actions = [*growth.note(now, look), *growth.handle(now, look, {})]
    return [action for action in actions if not isinstance(action, NodeSick)]


def with_sick_node():
    growth = Growth(LayoutConfig(stages=2, replicas=1), 8)
    assert act(growth, 0, seen(PAIR, a=FULL)) == act(growth, 10, seen(PAIR)) == []
    assert growth.lacking == 1 and growth.avoided == {"a"}
    return growth


def test_a_sick_participant_leaves_only_when_its_successor_has_the_stage():
    growth = with_sick_node()
    assert act(growth, 20, seen(PAIR, free="c")) == [Start("c", 1, stages=(0,))]
    assert act(growth, 30, seen([*PAIR, member("c", is_member=False)], free="d")) == []
    all_three = seen([*PAIR, member("c")])
    assert [act(growth, now, all_three) for now in (40, 41, 40 + DISMISS_AGAIN_S)] == [
        [Dismiss("a")],
        [],
        [Dismiss("a")],
    ]


def test_a_newcomer_without_room_for_the_state_makes_way_at_once():
    growth = Growth(LayoutConfig(stages=1, replicas=2), 8)
    look = seen([member("a"), member("c", is_member=False)], free="d", c=StateNotStored("c", 3, "No space left"))
    assert act(growth, 0, look) == [Kill("c"), Start("d", 1)]


def test_no_further_node_is_asked_for_once_three_successors_have_failed():
    growth = with_sick_node()
    for node in "cde":
        growth.failed_on(20, node)
    assert [type(action) for action in act(growth, 21, seen(PAIR, free="f"))] == [ReplacingIsFutile]
    assert growth.lacking == 0
