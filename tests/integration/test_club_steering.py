"""A club's run follows only the changes that its members' logs have, and skips a spike by itself."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from actors.club.agreed_file import Agreed, note_requested
from actors.steps.consensus.change_order import ChangeOrder
from checkpoint.catalog import checkpoint_ids
from checkpoint.storage.store import Store
from orchestrator.testing.stub_crypto import StubCrypto
from sharding.plan.steering import CHECKPOINT_INTERVAL, GO_BACK, SNAPSHOT_INTERVAL, Change, has_gone_back
from tests.worlds.runtime.club import ClubWorld, club_spec
from tests.worlds.runtime.numpy_model import reference
from tests.worlds.strangers.tokens import OpenNumberedTokens

pytestmark = pytest.mark.slow
SETTINGS = json.dumps({"optimizer.lr": 0.01})


class LabsWorld(ClubWorld):
    """Each participant's folder is in that of its member, as on real machines. Losses are checked as it runs."""

    def __init__(self, garbage=range(0), **train):
        spec = club_spec(3, 60)
        spec = replace(spec, train=replace(spec.train, **train), checkpoint=replace(spec.checkpoint, interval=6))
        spec = replace(spec, optimizer=replace(spec.optimizer, lr=0.1, momentum=0.5))
        opener = OpenNumberedTokens(spec, garbage)
        super().__init__(0, (1, 1, 1), spec, compute_s=0.5, training=reference(spec, opener()), tokens=opener)

        def steered(changes):
            return reference(spec, opener.steered(opener(), spec.steering.after(changes)), changes)

        self.invariants.steered = steered

    def _add_home(self, spec):
        home = super()._add_home(spec)
        (home.folder / spec.name).mkdir()
        home.spec = replace(home.spec, folder=str(home.folder / spec.name))
        return home

    def hear_of_consent(self, home):
        Agreed(self.spec.checkpoint.first_timeline, ((SETTINGS, "hash"),)).write(Path(home.spec.folder).parent)

    def train(self, steps):
        wanted = self.step + steps
        self.until(lambda: self.step >= wanted, 900, "further steps")


def test_a_change_applies_once_a_quorum_has_it_in_its_log_and_outlasts_a_restart_of_all():
    with LabsWorld() as world:
        host, second, third = world.homes.values()
        world.train(2)
        order = ChangeOrder(0, SETTINGS)
        signature = StubCrypto(world._secrets, "").sign(order.text(world.spec.run_id, world.spec.config_hash))
        host.inside(host.runtime.change_settings, replace(order, signature=signature))
        world.hear_of_consent(host)
        world.train(3)
        assert not world.newest.changes

        world.hear_of_consent(third)
        world.train(3)
        assert [change.settings for change in world.newest.changes] == [SETTINGS]

        world.shut_down(host, second, third)
        for home in (third, second, host):
            world.switch_on(home)
        world.train(2)
        assert len(world.newest.changes) == 1 and world.steps_lost == 0


def test_a_spike_takes_a_club_back_to_its_sealed_checkpoint():
    rows = 4
    with LabsWorld(range(20 * rows, 21 * rows), num_microbatches=rows, max_spike_rollbacks=1) as world:
        world.until(lambda: world.newest and world.newest.rollbacks, 900, "the rollback")
        assert world.newest.rollbacks == ((20, 18),)
        assert world.newest.changes == (Change(18, skipped=3 * rows),)
        world.train(4)


def agree(world, *changes):
    """Let all members' logs have these changes."""
    listed = tuple((json.dumps(change), f"hash {number}") for number, change in enumerate(changes))
    for home in world.homes.values():
        Agreed(world.spec.checkpoint.first_timeline, listed).write(Path(home.spec.folder).parent)


def kept_commits(world):
    stores = (Store.open(home.spec.checkpoint.url) for home in world.homes.values())
    return sorted({id.commit for store in stores for id in checkpoint_ids(store) if store.exists(id.manifest)})


def test_the_intervals_of_checkpoints_and_snapshots_change_and_outlast_a_restart_of_all():
    with LabsWorld(local_snapshot_interval=2) as world:
        world.train(2)
        agree(world, {CHECKPOINT_INTERVAL: 10, SNAPSHOT_INTERVAL: 7})
        world.until(lambda: world.newest.changes, 900, "the change")
        homes = list(world.homes.values())
        world.shut_down(*homes)
        for home in homes:
            world.switch_on(home)
        world.until(lambda: world.step >= 44, 900, "further steps")
        assert kept_commits(world) == [20, 30, 40]
        for home in homes:
            states = (path.stem for path in Path(home.spec.folder).glob("states/*.state"))
            assert sorted(int(name.rpartition("-")[2]) for name in states)[-2:] == [35, 42]


def test_a_club_goes_back_to_the_checkpoint_that_its_trustees_choose_however_long_they_take():
    with LabsWorld() as world:
        world.until(lambda: world.step >= 14, 900, "two checkpoints")
        for home in world.homes.values():
            note_requested(Path(home.spec.folder).parent, {6})
        world.until(lambda: world.step >= 46, 900, "many more")
        assert kept_commits(world) == [6, 30, 36, 42]
        agree(world, {GO_BACK: 6}, {"optimizer.lr": 0.01})
        world.until(lambda: len(world.newest.changes) == 2, 900, "both changes")
        ((_, commit),) = world.newest.rollbacks
        assert commit == 6 and has_gone_back(world.newest.changes[0])
        for home in world.homes.values():
            note_requested(Path(home.spec.folder).parent, set())
        world.until(lambda: world.step >= 28, 900, "further steps")
        assert len(world.newest.rollbacks) == 1 and kept_commits(world) == [12, 18, 24]


def test_an_order_for_a_checkpoint_that_is_gone_costs_no_step_and_blocks_no_later_one():
    with LabsWorld() as world:
        world.until(lambda: world.step >= 8, 900, "a checkpoint")
        agree(world, {GO_BACK: 5}, {"optimizer.lr": 0.01})
        world.until(lambda: len(world.newest.changes) == 2, 900, "both changes")
        world.train(2)
        assert world.steps_lost == 0 and not has_gone_back(world.newest.changes[0])


def test_an_order_to_go_back_that_was_agreed_while_all_were_off_applies_at_their_return():
    with LabsWorld() as world:
        world.until(lambda: world.step >= 20, 900, "three checkpoints")
        homes = list(world.homes.values())
        world.shut_down(*homes)
        agree(world, {GO_BACK: 12})
        for home in homes:
            world.switch_on(home)
        world.until(lambda: world.newest.rollbacks, 900, "the rollback")
        assert [commit for _, commit in world.newest.rollbacks] == [12]
        world.train(3)
