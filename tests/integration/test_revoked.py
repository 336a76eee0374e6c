"""A run goes on without a participant whose invitation its owner has revoked."""

from __future__ import annotations

import pytest

from actors.membership.state.statements import revocation
from orchestrator.testing.stub_crypto import StubCrypto
from tests.integration.helpers import assert_trained, committed, spec, voters
from tests.worlds.runtime.world import RuntimeWorld


@pytest.mark.slow
def test_a_revoked_participant_loses_its_vote_and_ends_also_when_it_comes_back() -> None:
    with RuntimeWorld(3, [2, 2], spec(2, 2, steps=12)) as world:
        world.may_end = True  # the revoked one
        committed(world, 2)
        revoked, other = world.named("s1r1"), world.named("s0r0")
        statement = revocation(world.spec.run_id, revoked.name, StubCrypto(world._secrets, "").sign)
        assert other.runtime is not None
        other.inside(other.runtime.revoke, [statement])
        world.until(lambda: "s1r1" not in voters(world), 60, "a view without it")
        assert revoked.runtime is not None and "has revoked the invitation of s1r1" in revoked.runtime.failure
        world.crash(revoked)
        world.restart(revoked)
        world.until(lambda: revoked.runtime is not None and bool(revoked.runtime.failure), 30, "its end")
        world.crash(revoked, machine=True)
        world.settle(300)
        assert_trained(world)
