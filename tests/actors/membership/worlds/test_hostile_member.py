"""One of five members has a certificate and lies: it signs random failure statements about the others."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import pytest

from actors.membership.membership import Membership
from actors.membership.state.events import Received
from actors.membership.state.messages import Gossip
from actors.membership.state.profile import MEMBERSHIP_PROFILES
from actors.membership.state.statements import MAX_NUMBER, Evidence, FailureState
from actors.membership.statement_handler import MAX_UNPROVEN
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.network import Quality
from tests.effort import some_seeds
from tests.worlds.membership.invariants import settle_bound
from tests.worlds.membership.seeds import MAX_MESSAGES_PER_S
from tests.worlds.membership.world import MembershipWorld
from tests.worlds.nodes import Node
from tests.worlds.trace import Trace, Violation

MEMBERS = 5
ATTACK_S = 40.0
MAX_ABSENCE_S = 10.0
"""No member is missing in another one's view for longer, although the lies continue."""


class Liar:
    """Sends lies about running members, in the name of the last member, to one member at a time."""

    def __init__(self, world: MembershipWorld, seed: int) -> None:
        self._world, self._rng = world, random.Random(seed)
        *self.honest, self._node = world.nodes.values()
        self._missing_since: dict[tuple[str, str], float] = {}
        self.longest_absence_s = 0.0

    def lie(self) -> None:
        """Send up to four statements, and continue a little later until the attack ends."""
        rng, world = self._rng, self._world
        self._look()
        if world.now > ATTACK_S:
            return
        target = rng.choice(self.honest)
        wires = tuple(self._statement(rng.choice(self.honest)) for _ in range(rng.randint(1, 4)))
        world.deliver(target, target.generation, Received(self._node.peer, Gossip(wires)))
        world.kernel.after(rng.uniform(0.05, 2.0), self.lie)

    def _statement(self, subject: Node[Membership]) -> bytes:
        rng = self._rng
        newest = subject.core.record.incarnation
        incarnation = rng.choice([newest, newest + 1, newest + 2, rng.randrange(MAX_NUMBER), MAX_NUMBER - 1])
        state, evidence = rng.choice(list(FailureState)), rng.choice(list(Evidence))
        signer = self._node.core._context.signer
        return signer.sign_failure(subject.peer, incarnation, state, evidence, self._node.peer).wire

    def _look(self) -> None:
        present = {node.peer for node in self._world.invariants.present()}
        for observer in self.honest:
            for subject in self.honest:
                key = observer.peer, subject.peer
                apart = {observer.peer, subject.peer} <= present and subject.peer in observer.core.departed
                if not apart:
                    self._missing_since.pop(key, None)
                    continue
                since = self._missing_since.setdefault(key, self._world.now)
                self.longest_absence_s = max(self.longest_absence_s, self._world.now - since)


def attacked(seed: int) -> Liar:
    """Run a mesh with a liar, in which one member also restarts without its state. Returns the liar."""
    profile = MEMBERSHIP_PROFILES["lan"]
    world = MembershipWorld(seed, MEMBERS, profile, Quality(0.02, 0.02), Trace())
    liar = Liar(world, seed)
    world.kernel.after(1.0, liar.lie)
    world.faults.schedule([WorldFault(ATTACK_S / 2, "kill", ("n1",), 3.0, float(seed % 2))])
    world.run(ATTACK_S + 2.0)
    world.settle(settle_bound(profile, MEMBERS))
    assert world.busiest < MAX_MESSAGES_PER_S
    for node in liar.honest:
        core: Any = node.core
        assert len(core._statements._unproven) <= min(MAX_UNPROVEN, 2 * MEMBERS)
        assert len(core.records) == MEMBERS
        assert len(core.suspicions) < MEMBERS
        assert core.record.incarnation < 10_000, "a lie does not choose the next incarnation"
    return liar


@pytest.mark.slow
def test_no_running_member_stays_dead_because_another_one_lies() -> None:
    for seed in some_seeds(40):
        assert attacked(seed).longest_absence_s < MAX_ABSENCE_S, f"seed {seed}"


def test_believing_unproven_statements_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shows that the test above can fail."""
    from actors.membership.statement_handler import StatementHandler

    whole = StatementHandler.__init__

    def init(self: StatementHandler, context: Any, local_record: Any, detector: Any, *others: Any) -> None:
        whole(self, context, local_record, detector, *others)
        self._unproven.add = detector.mark_dead  # type: ignore[method-assign]

    monkeypatch.setattr(StatementHandler, "__init__", init)
    with pytest.raises(Violation, match="without faults"):
        for seed in range(5):
            attacked(seed)


def doubts(liar: Liar) -> set[tuple[str, str]]:
    """Return who doubts whom at the end."""
    now, members = liar._world.now, [*liar.honest, liar._node]
    return {
        (one.name, other.name)
        for one in liar.honest
        for other in members
        if one.core._context.voices.doubted(other.peer, now)
    }


@pytest.mark.slow
def test_who_lies_repeatedly_is_doubted_and_nobody_else() -> None:
    doubted: Counter[str] = Counter()
    for seed in range(10):
        doubted.update(name for _, name in doubts(attacked(seed)))
    assert set(doubted) == {"n4"}, "the liar"
    assert doubted["n4"] > 30, "of 40 honest members"
