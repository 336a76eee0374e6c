"""Delays that grow with each attempt stay finite."""

from __future__ import annotations

import pytest

from actors.membership.state.profile import MEMBERSHIP_PROFILES
from actors.participant.status_snapshot import state_of
from tests.worlds.membership.world import MembershipWorld


@pytest.mark.slow
def test_a_member_is_welcome_after_fourteen_hours():
    world = MembershipWorld(0, 2, MEMBERSHIP_PROFILES["wan"])
    world.run(30)
    absent = next(iter(world.nodes.values()))
    world.crash(absent, machine=True)
    world.run(14 * 3600)
    world.restart(absent, memory=True)
    world.run(60)
    assert [state_of(node.core, one) for node in world.up() for one in node.core.records.values()] == ["active"] * 4
