"""Whole participants of a hosted run change their releases one at a time, in virtual time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.interface.errors import CannotStartError
from actors.participant.runtime import ParticipantRuntime
from actors.participant.storage.stable_storage import StableStorage
from actors.steps.consensus.level_order import LevelOrder
from actors.steps.consensus.membership_messages import LevelNeeded
from actors.steps.core.events import Received
from actors.steps.core.level_rules import level_error
from actors.transport.wire.levels import NEWEST_LEVEL as OLD
from orchestrator.cli.upgrade import obstacle
from orchestrator.testing.stub_crypto import StubCrypto
from tests.worlds.runtime.club import ClubWorld, club_spec

NEW = OLD + 1
pytestmark = pytest.mark.slow
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.large) for seed in range(1, 3))]


@pytest.fixture
def installed(monkeypatch):
    """Maps a participant's name to the newest level of the release that its next process has."""
    levels = {}

    def runtime(spec, *given, **named):
        return ParticipantRuntime(spec, *given, **named, newest_level=levels.get(spec.name, OLD))

    monkeypatch.setattr("orchestrator.testing.runtime.home.ParticipantRuntime", runtime)
    return levels


def club(seed, layout, interval=1):
    spec = club_spec(2, 200)
    train, averaging = replace(spec.train, num_microbatches=2), replace(spec.averaging, interval=interval)
    return ClubWorld(seed, layout, replace(spec, train=train, averaging=averaging), compute_s=2.0)


def train(world, steps=4):
    goal = world.step + steps
    world.until(lambda: world.step >= goal, 900)


def install(world, installed, home, level=NEW):
    world.shut_down(home)
    installed[home.name] = level
    world.switch_on(home)
    world.until(lambda: home.participant is not None and home.participant.is_admitted, 900)
    train(world)


def signed(world, level=NEW, *, without_absent=False, by=""):
    order = LevelOrder(level, without_absent)
    return replace(order, signature=StubCrypto(world._secrets, by).sign(order.text(world.spec.run_id)))


def level_after(world, order):
    host = world.up()[0]
    host.inside(host.runtime.raise_level, order)
    train(world, 8)
    return world.newest.level


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("interval", [1, 4])
def test_the_level_rises_when_all_speak_it_and_the_owner_has_signed(seed, interval, installed):
    with club(seed, (1, 2), interval) as world:
        host, ada, bo = world.up()
        train(world)
        voters = world.newest.members
        for home, level in ((ada, NEW), (bo, NEW), (host, NEW), (bo, OLD)):
            install(world, installed, home, level)
        assert bo.name in obstacle(host.runtime.status(), without_absent=True)
        assert level_after(world, signed(world)) == OLD
        install(world, installed, bo)
        assert level_after(world, signed(world)) == NEW
        assert (world.steps_lost, world.newest.members) == (0, voters)
        assert sum(one.level_order is not None for one in world.invariants.decisions.values()) == 1

        for home in (host, ada, bo):
            world.crash(home, machine=True)
        with pytest.raises(CannotStartError, match=f"Install a release of level {NEW}"):
            StableStorage(ada.folder, world.spec.run_id, ada.name, pytest.fail).acceptor_state()
        for home in (host, ada, bo):
            world.switch_on(home)
        train(world)
        assert (world.newest.level, world.newest.members) == (NEW, voters)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("layout", [(1, 2), (2, 2)], ids=["it keeps its vote", "it is out of the view"])
def test_a_member_that_is_away_is_awaited_or_told_what_to_install(seed, layout, installed):
    installed.update(s0r0=NEW, s0r1=NEW, s1r0=NEW)
    with club(seed, layout) as world:
        host, *_, late = world.up()
        train(world)
        world.shut_down(late)
        assert level_after(world, signed(world)) == OLD
        assert f"Away now: {late.name}." in obstacle(host.runtime.status(), without_absent=False)
        assert level_after(world, replace(signed(world), without_absent=True)) == OLD
        assert level_after(world, signed(world, without_absent=True)) == NEW
        world.switch_on(late)
        world.may_end = True
        world.until(lambda: late.runtime is not None and bool(late.runtime.failure), 900)
        assert f"Install a release of level {NEW}" in late.runtime.failure
        world.crash(late)
        train(world)
        installed[late.name] = NEW
        world.switch_on(late)
        world.until(lambda: late.peer in world.newest.work, 900)
        assert world.steps_lost == 0


def test_a_run_begins_at_its_founders_level_which_only_the_owner_changes(installed):
    installed.update(s0r0=NEW + 1, s1r0=NEW, s1r1=NEW)
    with club(0, (1, 2)) as world:
        host, ada, bo = world.up()
        train(world)
        assert world.newest.level == NEW
        context, order = host.participant.context, signed(world, NEW + 1)
        raised = replace(context.decision, level=NEW + 1, level_order=order)
        assert not level_error(context, raised)
        assert "does not speak" in level_error(ada.participant.context, raised)
        assert "at once" in level_error(context, replace(raised, step=raised.step + 1))
        for wrong in (None, signed(world, NEW), signed(world, NEW + 1, by=ada.peer)):
            assert "has not signed" in level_error(context, replace(raised, level_order=wrong))
        bo.inside(bo.runtime.handle, Received(ada.peer, LevelNeeded(NEW + 1)))
        world.run(0.1)
        assert not bo.runtime.failure
        assert "LevelClaimed" in {one.name for one in bo.runtime.status().events}


def test_a_release_that_has_skipped_a_level_does_no_work(installed):
    with club(0, (1, 2)) as world:
        *_, hasty = world.up()
        train(world)
        world.shut_down(hasty)
        installed[hasty.name] = NEW + 1
        world.switch_on(hasty)
        world.may_end = True
        world.until(lambda: hasty.runtime is not None and bool(hasty.runtime.failure), 900)
        assert f"too new. Install a release of level {OLD} or {NEW}" in hasty.runtime.failure
        world.crash(hasty)
        train(world)
