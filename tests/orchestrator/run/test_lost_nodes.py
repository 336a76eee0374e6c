"""Ray tells the driver separately of a dead actor and of its dead node, in either order."""

from __future__ import annotations

import pytest

from actors.run_events.nodes import NodeLost
from orchestrator.run.elastic.growth import Growth
from orchestrator.run.elastic.observation import NodeState, Observation, ParticipantState
from sharding.config import LayoutConfig


@pytest.mark.parametrize(("actor_at", "node_at", "is_one_loss"), [(2, 3, True), (3, 2, True), (2, 50, False)])
def test_a_lost_node_is_reported_once_with_its_participant(actor_at, node_at, is_one_loss):
    growth = Growth(LayoutConfig(stages=1, replicas=2), microbatches=4)
    told = []
    for now in range(60):
        nodes = {"id": NodeState("gpu-1", 0)} if now < node_at else {}
        ada = ParticipantState("ada", "id", "training", 0, is_member=True, is_dead=now >= actor_at)
        is_forgotten = now > actor_at
        told += growth.note(now, Observation(nodes, [] if is_forgotten else [ada], None))
    assert told == ([NodeLost("gpu-1", ("ada",))] if is_one_loss else [])
