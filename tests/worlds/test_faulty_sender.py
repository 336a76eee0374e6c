"""The contributor with a bug follows from the declarations of fields, and sends only what the wire would carry."""

from dataclasses import replace

import pytest

from actors.messaging.registry import build_registry, message_classes
from actors.steps.consensus.leader_messages import SpeedChanged
from actors.steps.shared.effects import Send
from tests.worlds.faulty.bugs import Mode, all_bugs
from tests.worlds.faulty.sender import FaultySender
from tests.worlds.field_subjects import SUBJECTS, declared_fields
from tests.worlds.steps.open_world import OpenStepWorld


@pytest.fixture(scope="module")
def context():
    world = OpenStepWorld(1, [1, 1])
    world.contribute(2)
    world.until(lambda: world.contributors[0].core.context.plan.routes)
    return world.contributors[0].core.context


@pytest.mark.slow
def test_every_declared_field_has_a_bug_that_changes_it_and_the_wire_carries_all_of_them(context):
    registry = build_registry()
    changed = set()
    for bug in all_bugs().values():
        if bug.mode is not Mode.REPEAT:
            sender = FaultySender(bug)
            for send in sender.invented(context)[:1]:
                assert type(registry.decode(registry.encode(send.message))) is bug.message, bug.name
            if sender.strikes:  # it has also changed the fields that contain this one
                changed.update(bug.field.rsplit(".", depth)[0] for depth in range(len(bug.path)))
    declared = {field.name for kind in message_classes() if kind in SUBJECTS for field in declared_fields(kind)}
    assert declared - changed == set()


@pytest.mark.parametrize(
    ("name", "sent"),
    [
        ("SpeedChanged.tokens_per_s:falsify", [6.0, 15.0]),
        ("SpeedChanged.tokens_per_s:inflate", [2000.0, 5000.0]),
        ("SpeedChanged.tokens_per_s:flip", [-2.0, -5.0]),
        ("SpeedChanged.tokens_per_s:withhold", [0.0, 0.0]),
        ("SpeedChanged.tokens_per_s:repeat", [2.0, 2.0]),
        ("SpeedChanged:withhold", []),
        ("SpeedChanged:repeat", [2.0, 2.0, 2.0, 5.0, 5.0, 2.0]),
        ("PassLog:withhold", [2.0, 5.0]),
    ],
)
def test_a_bug_changes_its_own_field_in_every_message(context, name, sent):
    sender = FaultySender(all_bugs()[name])
    true = SpeedChanged(7, 0.0)
    sends = [Send("leader", replace(true, tokens_per_s=speed), ()) for speed in (2.0, 5.0)]
    told = [effect.message for send in sends for effect in sender.instead(send, context)]
    assert told == [replace(true, tokens_per_s=speed) for speed in sent]
