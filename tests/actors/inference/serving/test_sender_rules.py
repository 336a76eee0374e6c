"""What a participant may not say about a route changes nothing, and its sender is named."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from actors.inference.serving.messages import (
    Activations,
    Chosen,
    CloseRoute,
    Obstacle,
    OpenRoute,
    Piece,
    Prompt,
    ReplicaStatus,
    RouteRefused,
    Tokens,
)
from actors.inference.serving.requests import Ending, Request
from actors.interface.serve_config import ServeConfig
from actors.messaging.tensor_admission import TensorAdmission
from actors.steps.shared.events import Received
from actors.transport.wire.values import TensorSpec
from sharding.sampling.rule import SamplingRule
from tests.actors.inference.serving.world import VOCAB, World, expected
from tests.worlds.runtime.numpy_model import base_spec

ROUTE = ("s0r0", "s1r0", "s2r0")
OPEN = OpenRoute(7, ROUTE, 0, "", 3, False, 5, (), SamplingRule(), 1)
ONE = (np.ones(1, np.int32), np.ones(1))


@pytest.mark.parametrize(
    ("sender", "receiver", "message", "tensors"),
    [
        ("s1r1", "s2r0", Activations((Piece("s0r0", 0, 3, 1),)), ONE),
        ("s1r0", "s2r0", Activations((Piece("s0r0", 0, 99, 1),)), ONE),
        ("s1r0", "s0r0", Tokens((Chosen("s0r0", 0, 3, 1),)), ()),
        ("s2r0", "s0r0", Tokens((Chosen("s0r0", 0, 3, VOCAB),)), ()),
        ("s1r1", "s0r0", RouteRefused(0, Obstacle.NO_ROOM), ()),
        ("s0r0", "s1r0", Prompt(0), ONE[:1]),
        ("s1r1", "s0r0", ReplicaStatus(1, 0, (0,), 0, float("nan"), {}, ""), ()),
        ("s1r1", "s2r0", replace(OPEN, route=ROUTE[:2]), ()),
        ("s1r1", "s2r0", replace(OPEN, max_tokens=10**9), ()),
        ("s1r1", "s2r0", replace(OPEN, rule=SamplingRule(top_p=0.0)), ()),
    ],
)
def test_a_message_that_breaks_a_rule_changes_nothing(sender, receiver, message, tensors):
    world = World([1, 2, 1], delays={"s1r1": 0.1})
    stream = world.ask("s0r0", Request((1, 2, 3), 20))
    world.run(10, lambda: stream.ids)
    for _ in range(2):
        world.handle(receiver, Received(sender, message, tensors))
    world.handle(receiver, Received("s1r1", CloseRoute(0, Ending.CANCELLED)))  # routes are found by their entry
    world.finish(stream)
    assert stream.ids == expected([1, 2, 3], 20, 3)
    assert len({update.route for update in stream.updates}) == 1
    (notice,) = world.nodes[receiver].notices
    assert sender in notice.event.sentence


def test_an_entry_cannot_put_itself_before_the_last_stage_or_ask_without_being_a_member():
    world = World([1, 1, 1])
    world.handle("s2r0", Received("s0r0", replace(OPEN, route=("s0r0", "s0r0", "s2r0"))))
    world.handle("s2r0", Received("outsider", OPEN))
    assert world.cached == 0
    assert world.sent == [("s2r0", "s0r0", RouteRefused(7, Obstacle.NO_NEIGHBOUR, "s0r0"))]


def test_tensors_are_admitted_only_from_the_stage_before_and_in_their_shape():
    spec = replace(base_spec(3, 1), serve=ServeConfig(only=True, max_context=8, kept_channels=[2]))
    first, second = (TensorAdmission(spec.serving(stage), int) for stage in (0, 1))
    batch, ids, rows = Activations((Piece("a", 0, 0, 3),)), TensorSpec("int32", (3,)), TensorSpec("float32", (3, 2))
    assert second.check("0", batch, (ids, rows), 0) is None
    assert second.check("2", batch, (ids, rows), 0)
    assert second.check("0", batch, (ids, TensorSpec("float32", (3, 4))), 0)
    assert second.check("0", Activations((Piece("a", 0, 0, 4), Piece("a", 1, 0, -1))), (ids, rows), 0)
    assert first.check("2", Prompt(0), (ids,), 0) is None
    assert first.check("2", Prompt(0), (TensorSpec("int32", (8,)),), 0)
    assert second.check("0", Prompt(0), (ids,), 0)
    assert first.wrong_values(Prompt(0), (np.array([spec.model.vocab_size]),))
    assert TensorAdmission(base_spec(3, 1).serving(0), int).check("2", Prompt(0), (ids,), 0)
