"""Gossip and step protocol together, with random faults, and with bugs planted between them."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.messages import Accepted
from actors.steps.protocol import StepProtocol
from actors.steps.shared import events
from actors.steps.shared.effects import Effect, SaveAcceptorState, Send
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.home import Home
from tests.actors.steps.worlds.repairs import out_of_range
from tests.effort import by_effort
from tests.worlds.runtime import seeds
from tests.worlds.runtime.faults import begin
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.seeds import many
from tests.worlds.trace import Trace, Violation

SEEDS = by_effort(quick=2, usual=3, long=500)
REPAIRS = {"reset": (0.1, 0.25), "rerouted": (0.7, 1.6), "excluded": (0.25, 0.7), "damaged": (0.0, 0.0)}
"""How often each happens in a world; measured over 500 seeds."""


def test_all_invariants_hold_in_runs_with_random_faults() -> None:
    reached, broken = many(seeds.one, range(SEEDS), os.cpu_count() or 2)
    assert not broken, broken[0]
    assert reached["ended: all committed"] + reached["ended: majority lost"] == SEEDS
    assert reached["ended: all committed"] >= 0.9 * SEEDS
    assert not out_of_range(reached, SEEDS, REPAIRS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(7000, id="a member that was away hears a newcomer first"),
        pytest.param(9136, id="a founder returns without its disk after others have joined"),
        pytest.param(9159, id="the leader dies while it announces the first decision"),
        pytest.param(9171, id="the report of an average is lost"),
        pytest.param(20372, id="a newcomer gets a late answer to its first request"),
        pytest.param(31015, id="a founder returns without its disk, and with an earlier clock"),
        pytest.param(70145, id="all die before they vote in a new view, and a voter of the old one loses its disk"),
        pytest.param(71208, id="a voter leaves while the others restart, so their mesh never hears of it"),
        pytest.param(72331, id="a founder without its disk is cut off until the last decision"),
    ],
)
def test_rare_worlds(seed: int) -> None:
    assert any(reached.startswith("ended") for reached in seeds.one(seed))


def test_the_first_seeds_have_every_kind_of_fault() -> None:
    """Checks the plans of seeds without running them."""
    met = {fault.kind for seed in range(60) for fault in seeds.plan(seed)}
    assert met == {*seeds.KINDS, "lose-disk", "leave", "join", "lie"}


def test_a_run_that_loses_a_majority_for_good_is_recognised() -> None:
    world = RuntimeWorld(1, [2], base_spec(1, 2, steps=20, validate_every=0), compute_s=2.0, trace=Trace())
    world.kernel.at(6.0, begin, world, WorldFault(6.0, "kill", ("s0r1",), 0.0))
    with world:
        world.run(7.0)
        assert world.settle(100.0) == "majority lost"


def world_with(kind: str, seconds: float = 0.0, value: float = 0.0) -> RuntimeWorld:
    """Two stages of two replicas, and a fault at one of them after 6 s."""
    world = RuntimeWorld(1, [2, 2], base_spec(2, 2, steps=20, validate_every=0), compute_s=2.0, trace=Trace())
    world.kernel.at(6.0, begin, world, WorldFault(6.0, kind, ("s0r1",), seconds, value))
    return world


def assert_caught(world: RuntimeWorld, message: str) -> None:
    """Assert that the world reports a broken invariant with this text."""
    with world, pytest.raises(Violation, match=message):
        world.settle(900.0)


def forgetful() -> RuntimeWorld:
    """A participant loses its disk after it has accepted a proposal, and the leader dies before it decides."""
    world = RuntimeWorld(2, [3], base_spec(1, 3, steps=6, validate_every=0), trace=Trace())
    done: list[str] = []

    def watch(home: Home, effect: Effect) -> None:
        if not done and isinstance(effect, Send) and isinstance(effect.message, Accepted) and effect.message.slot == 4:
            done.append(home.name)
            world.kernel.after(0.0, begin, world, WorldFault(world.now, "kill", (world.homes[effect.to].name,), 30.0))
            world.kernel.after(0.0, begin, world, WorldFault(world.now, "lose-disk", (home.name,), 0.2))

    world.watch = watch
    return world


@pytest.fixture
def planted() -> Iterator[pytest.MonkeyPatch]:
    """Plants a bug for one test."""
    with pytest.MonkeyPatch.context() as patch:
        yield patch


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["kill", "kill-machine", "freeze"])
def test_the_worlds_of_these_tests_finish_without_a_planted_bug(kind: str) -> None:
    with world_with(kind, 40.0 if kind == "freeze" else 0.0) as world:
        assert world.settle(900.0) == ""


@pytest.mark.slow
def test_a_participant_that_lost_its_disk_has_no_vote() -> None:
    with forgetful() as world:
        assert world.settle(900.0) == ""


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["kill", "kill-machine"])
def test_a_death_that_is_not_reported_to_the_step_protocol_is_detected(planted: pytest.MonkeyPatch, kind: str) -> None:
    right = StepProtocol.handle

    def deaf(self: StepProtocol, now: float, event: events.Event) -> list[Effect]:
        return [] if isinstance(event, events.PeerLost) and event.gone else right(self, now, event)

    planted.setattr(StepProtocol, "handle", deaf)
    assert_caught(world_with(kind), "still has a vote")


@pytest.mark.slow
def test_a_return_that_is_not_reported_to_the_step_protocol_is_detected(planted: pytest.MonkeyPatch) -> None:
    right = StepProtocol.handle
    lost: set[tuple[StepProtocol, str]] = set()

    def deaf(self: StepProtocol, now: float, event: events.Event) -> list[Effect]:
        if isinstance(event, events.PeerLost) and event.gone:
            lost.add((self, event.peer))
        return [] if isinstance(event, events.PeerUp) and (self, event.peer) in lost else right(self, now, event)

    planted.setattr(StepProtocol, "handle", deaf)
    assert_caught(world_with("freeze", 40.0), "has no vote")


def test_a_process_that_reuses_a_generation_is_detected(planted: pytest.MonkeyPatch) -> None:
    """With its disk it has lost the votes that it gave in that generation."""

    def same(peer_id: str, generation: int, name: str, stage: int) -> Voter:
        return Voter(peer_id, 7 if generation else 0, name, stage)

    planted.setattr("actors.participant.runtime.Voter", same)
    assert_caught(forgetful(), "forgets")


def test_a_vote_that_is_sent_before_it_is_on_disk_is_detected(planted: pytest.MonkeyPatch) -> None:
    right = StepProtocol.handle

    def late(self: StepProtocol, now: float, event: events.Event) -> list[Effect]:
        effects = right(self, now, event)
        return sorted(effects, key=lambda effect: isinstance(effect, SaveAcceptorState))

    planted.setattr(StepProtocol, "handle", late)
    assert_caught(world_with("freeze", 0.1), "that is not on disk")
