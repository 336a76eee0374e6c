"""A convicted member of a hosted run comes back with the owner's pardon, in virtual time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.checks.messages import Accusation
from actors.steps.consensus.evidence import Evidence, PartFinding
from actors.steps.shared.events import Received
from actors.steps.shared.pardons import pardons_error
from actors.steps.shared.verdict import convictions_error, signed
from orchestrator.config.run_config import ConfigError
from orchestrator.run.operate.pardon import pardon_for
from tests.worlds.months.audit import audit
from tests.worlds.months.story import Feature, Story
from tests.worlds.months.world import MonthsWorld

pytestmark = pytest.mark.slow


def test_only_the_owners_pardon_lifts_a_conviction_and_it_voids_the_old_evidence():
    with MonthsWorld(Story(0, (1, 3), frozenset({Feature.KEEPERS, Feature.CHECKS}), steps=36)) as world:
        host, *witnesses, accused = world.founders

        def train():
            goal = world.step + 2
            world.until(lambda: world.step >= goal, 200)

        def evidence():
            found = ((one, PartFinding(one.peer, accused.peer, 1, world.step - 1)) for one in witnesses)
            return Evidence(accused.peer, parts=tuple(signed(one.participant.context.proofs, x) for one, x in found))

        def accuse(evidence):
            for home in (host, *witnesses):
                home.inside(home.runtime.handle, Received(witnesses[0].peer, Accusation(evidence)))
            train()
            return world.newest.convicted

        def pardoned(pardon):
            host.inside(host.runtime.pardon, pardon)
            train()
            return not world.newest.convicted

        def owners():
            pardon = pardon_for(host.runtime.status(), accused.name)
            return replace(pardon, signature=world.signatures.sign(pardon.text(world.spec.run_id)))

        world.may_end = True
        train()
        with pytest.raises(ConfigError, match="has not removed s1r2"):
            owners()
        assert accuse(old := evidence()) == (accused.peer,)
        world.crash(accused, machine=True)
        context, first = host.participant.context, owners()
        forged = replace(first, signature=b"x" * 64)
        assert pardons_error(context, replace(context.decision, convicted=(), pardons=(forged,)))
        assert "forgotten" in convictions_error(
            context.proofs, context.decision, replace(context.decision, convicted=())
        )
        assert not pardoned(forged) and pardoned(first)
        world.switch_on(accused)
        world.until(lambda: accused.peer in world.newest.work, 200, "its work")
        assert not accuse(old)

        assert accuse(evidence())
        world.crash(accused, machine=True)
        assert not pardoned(first) and pardoned(owners())
        world.train()
        audit(world)  # it is paid for all its committed work
