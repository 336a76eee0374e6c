"""Snapshots on other nodes of a Ray cluster, with whole participants in virtual time and without any checkpoint."""

from __future__ import annotations

import asyncio
import errno
import math
from collections import Counter
from dataclasses import replace
from unittest import mock

import pytest

from actors.keeping.snapshot_choice import SnapshotsKept
from actors.participant import snapshot_copies
from actors.shards.storage import state_saver
from actors.steps.recovery.transfer_messages import ChunkRequest, TransferKind
from actors.steps.shared import effects, events
from checkpoint.config import CheckpointConfig
from checkpoint.states.snapshot_folder import all_snapshots
from orchestrator.run.preparation.snapshot_room import SNAPSHOTS_AT_ONCE
from orchestrator.testing.network import Quality
from tests.effort import some_seeds
from tests.integration.helpers import assert_trained, committed, voters
from tests.integration.nodes_world import HeadLink
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld
from tests.worlds.trace import Trace

pytestmark = pytest.mark.slow

UNSET = CheckpointConfig(unset=["train.local_snapshot_interval"])


@pytest.fixture(autouse=True)
def many_chunks(monkeypatch):
    for module in (snapshot_copies, state_saver):
        monkeypatch.setattr(module, "SNAPSHOT_BLOCK_BYTES", 64)


@pytest.fixture
def one_keeper(monkeypatch):
    """Each stage gets the copies of a large one."""
    monkeypatch.setattr("actors.keeping.snapshot_choice.TINY_STATE_BYTES", 0)
    monkeypatch.setattr("actors.keeping.snapshot_choice.SMALL_STATE_BYTES", 0)


class Nodes(RuntimeWorld):
    """Each participant has the node of its name, unless `placed` names another. Ray's head always answers."""

    def __init__(self, seed, layout, placed=None, rules=None, delay_s=0.002, **train):
        self._placed = placed or {}
        self._head_values = {}
        spec = base_spec(len(layout), min(layout), **{"steps": 20, "validate_every": 0, **train})
        spec = replace(spec, is_supervised=True, mesh=replace(spec.mesh, profile="lan"))
        spec = replace(spec, checkpoint=rules or spec.checkpoint)
        super().__init__(seed, layout, spec, Quality(delay_s, delay_s), trace=Trace())

    def _add_home(self, spec):
        home = super()._add_home(replace(spec, node=self._placed.get(spec.name, spec.name)))
        home.head = HeadLink(self._head_values, lambda: True)
        return home

    def check(self):
        for home in self.up():
            if home.runtime is not None:
                home.runtime.renew_lease(math.inf)
        super().check()

    def files(self, name):
        """Return the stage and the commit of each snapshot on a participant's disk."""
        return {(stage, commit) for stage, _, commit in all_snapshots(self.named(name).spec.states_folder)}

    def holders(self, stage, commit):
        return {home.name for home in self.up() if (stage, commit) in self.files(home.name)}

    def until_safe(self, commit):
        def is_safe():
            protocols = [home.participant for home in self.up()]
            return all(one is not None and one.context.saved.copies.safe_commit >= commit for one in protocols)

        self.until(is_safe, 300, f"the copies of commit {commit}")

    def lose(self, *names):
        """Their nodes vanish, and the run notices it."""
        for name in names:
            self.crash(self.named(name), machine=True)
        self.until(lambda: voters(self).isdisjoint(names), 60, "a view without them")

    def returns(self):
        """Return the commit to which each rollback has gone."""
        return [commit for _, commit in self.up()[0].participant.context.decision.rollbacks]

    def reported(self, kind):
        return [event for home in self.up() for _, event in home.runtime.log.events if event.name == kind]


@pytest.mark.parametrize("seed", some_seeds(3))
def test_a_newcomer_loads_a_lost_stage_from_its_copy(seed):
    with Nodes(seed, [1, 1, 1], local_snapshot_interval=5) as world:
        world.until_safe(10)
        committed(world, 12)
        world.lose("s1r0")
        world.arrive("new")
        world.settle(600)
        assert_trained(world)
        assert world.returns() == [10]


def test_a_small_run_outlives_the_loss_of_two_stages_at_once():
    with Nodes(1, [1] * 5, local_snapshot_interval=5) as world:
        world.until_safe(5)
        committed(world, 7)
        assert [len(world.holders(stage, 5)) for stage in range(5)] == [4] * 5
        world.lose("s1r0", "s2r0")
        world.arrive("new1")
        world.arrive("new2")
        world.settle(600)
        assert_trained(world)
        assert world.returns() == [5]


def test_large_stages_get_one_copy_each_on_another_node_and_disks_stay_bounded(one_keeper):
    with Nodes(2, [1] * 4, {"s0r0": "a", "s1r0": "a"}, local_snapshot_interval=2) as world:
        most = Counter()

        def has_ended():
            for home in world.up():
                most[home.name] = max(most[home.name], len(world.files(home.name)))
            return len(world.invariants.steps) >= 13

        world.until(has_ended, 300)
        assert all(len(world.holders(stage, 12)) == 2 for stage in range(4))
        assert world.holders(0, 12).isdisjoint({"s1r0"}) and world.holders(1, 12).isdisjoint({"s0r0"})
        assert max(most.values()) <= 6


def test_a_run_on_one_node_makes_no_copies_and_keeps_its_interval():
    everywhere = {"s0r0": "a", "s1r0": "a"}
    with Nodes(3, [1, 1], everywhere, UNSET, local_snapshot_interval=4) as world:
        committed(world, 18)
        assert world.files("s0r0") == {(0, 8), (0, 12), (0, 16)}


def test_cheap_snapshots_are_taken_at_almost_every_step(monkeypatch):
    monkeypatch.setattr("orchestrator.testing.shards.UNEVEN", (1.0, 1.0))  # noise cannot be told from a cost
    with Nodes(4, [1, 1, 1], rules=UNSET, local_snapshot_interval=10, steps=60) as world:
        saved = {home.name: [] for home in world.up()}

        def note(home, effect):
            if isinstance(effect, effects.SaveSnapshot):
                saved[home.name].append(effect.commit)

        world.watch = note
        committed(world, 50)
        assert len(saved["s0r0"]) > 35, saved
        assert saved["s0r0"][:35] == saved["s1r0"][:35] == saved["s2r0"][:35]


def test_a_lost_keeper_is_replaced_before_the_next_snapshot(one_keeper):
    with Nodes(5, [2, 2], local_snapshot_interval=1000, steps=100) as world:
        world.until_safe(0)
        committed(world, 1)
        (keeper,) = world.holders(0, 0) - {"s0r0", "s0r1"}
        world.lose(keeper)
        world.until(lambda: len(world.holders(0, 0)) == 3, 10, "another copy")


def test_a_node_without_room_is_passed_over(one_keeper, monkeypatch):
    with Nodes(6, [1, 1, 1], local_snapshot_interval=3) as world:
        monkeypatch.setattr(snapshot_copies, "free_bytes", lambda folder: 0 if "s1r0" in str(folder) else 1 << 40)
        world.until_safe(6)
        assert {stage for stage, _ in world.files("s1r0")} == {1}
        assert all(len(world.holders(stage, 6)) == 2 for stage in range(3))
        assert len(world.reported("SnapshotNotCopied")) == 1


def test_room_for_the_snapshots_that_the_start_has_counted_on_is_enough(one_keeper, monkeypatch):
    def free_bytes(folder):
        sizes = [path.stat().st_size for path in all_snapshots(folder).values()]
        largest = max(file.size for home in world.up() for file in home.runtime.snapshot_copies._files)
        return snapshot_copies.SPARE_BYTES + SNAPSHOTS_AT_ONCE * largest - sum(sizes)

    with Nodes(6, [1, 1], rules=UNSET, local_snapshot_interval=3, steps=40) as world:
        monkeypatch.setattr(snapshot_copies, "free_bytes", free_bytes)
        world.until_safe(15)
        assert not world.reported("SnapshotNotCopied")


@pytest.mark.parametrize("call", ["write", "finish", "_read_folder"])
def test_a_keeper_whose_disk_hangs_is_passed_over(one_keeper, monkeypatch, call):
    async def to_thread(function, *arguments, original=asyncio.to_thread, **options):
        if asyncio.get_running_loop() is keeper.loop and getattr(function, "__name__", "") == call:
            await asyncio.Event().wait()
        return await original(function, *arguments, **options)

    monkeypatch.setattr("actors.keeping.snapshot_keeper.HUNG_S", 2.0)
    with Nodes(6, [2, 2], local_snapshot_interval=3, steps=200) as world:
        world.until_safe(3)
        (name,) = world.holders(0, 3) - {"s0r0", "s0r1"} if call != "_read_folder" else ("s0r1",)
        keeper = world.named(name)
        monkeypatch.setattr(asyncio, "to_thread", to_thread)
        context = world.named("s0r0").participant.context
        world.until(lambda: context.saved.copies.safe_commit >= 9, 20, "a later safe commit")
        assert len(world.holders(0, context.saved.copies.safe_commit) - {name}) >= 2


def test_a_copy_that_fills_the_disk_is_not_freed_by_the_event_loop(one_keeper, monkeypatch):
    def write(copy, chunks):
        raise OSError(errno.ENOSPC, "No space left on device")

    def to_thread(function, *arguments, original=asyncio.to_thread, **options):
        in_threads.append(getattr(function, "__name__", ""))
        return original(function, *arguments, **options)

    in_threads = []
    monkeypatch.setattr(snapshot_copies.StateCopy, "write", write)
    monkeypatch.setattr(asyncio, "to_thread", to_thread)
    with Nodes(6, [1, 1], local_snapshot_interval=3) as world:
        committed(world, 1)
        assert world.reported("SnapshotNotCopied")
        assert "discard" in in_threads


def test_the_announcements_of_a_large_run_are_handled_together():
    with Nodes(6, [1, 1], local_snapshot_interval=1000, steps=1000) as world:
        world.until_safe(0)
        home = world.named("s0r0")
        copies = home.runtime.snapshot_copies
        peers = [f"peer{number}" for number in range(64)]
        for peer in peers:
            home.inside(copies.handle, events.PeerUp(peer, peer, ""))
        with mock.patch.object(copies._keeper, "plan", wraps=copies._keeper.plan) as plan:
            for peer in peers:
                home.inside(copies.handle, events.Received(peer, SnapshotsKept(peer)))
                world.run(0.001)
        assert 0 < plan.call_count < 8
        world.run(0.1)
        assert copies._keeper.spread.known_copies().nodes == 66


def test_a_loss_in_the_middle_of_a_copy_returns_to_the_commit_before(one_keeper):
    with Nodes(7, [1, 1, 1], local_snapshot_interval=4) as world:
        world.until_safe(4)
        owner = world.named("s1r0")
        provide = owner.runtime.snapshot_copies._provide
        owner.runtime.snapshot_copies._provide = lambda peer, request: request.chunk or provide(peer, request)
        world.until(lambda: len(world.holders(0, 8)) == len(world.holders(2, 8)) == 2, 100, "the other copies")
        committed(world, 17)
        assert world.holders(1, 8) == {"s1r0"}
        assert all(len(world.files(home.name)) <= 6 for home in world.up())
        world.lose("s1r0")
        world.arrive("new")
        world.settle(600)
        assert_trained(world)
        assert world.returns() == [4]


@pytest.mark.parametrize("damaged", [slice(0, 256), slice(-300, -44)], ids=["values", "index"])
def test_a_damaged_copy_is_not_loaded_and_another_one_is(damaged):
    with Nodes(8, [1, 1, 1], local_snapshot_interval=10) as world:
        world.until_safe(10)
        committed(world, 12)
        path = all_snapshots(world.named("s0r0").spec.states_folder)[1, 0, 10]
        data = bytearray(path.read_bytes())
        data[damaged] = b"\xff" * 256
        path.write_bytes(data)
        world.lose("s1r0")
        world.arrive("new")
        world.until(world.returns, 300, "the rollback")
        committed(world, 15)
        reports = world.reported("CopyDamaged")
        assert reports and all("s0r0" in report.data["holders"] for report in reports)
        world.settle(600)
        assert_trained(world)
        assert world.returns() == [10]


def test_a_stage_that_cannot_write_its_snapshot_leaves_the_safe_commit_in_place():
    with Nodes(9, [1, 1], local_snapshot_interval=2) as world:
        world.until_safe(4)
        world.named("s1r0").skips = lambda effect: isinstance(effect, effects.SaveSnapshot)
        committed(world, 17)
        assert world.holders(0, 4) == world.holders(1, 4) == {"s0r0", "s1r0"}
        assert len(world.files("s0r0")) <= 4


def test_a_warned_last_replica_gets_its_newest_commit_off_its_node(one_keeper):
    with Nodes(10, [1, 1, 1], local_snapshot_interval=1000, steps=40) as world:
        committed(world, 5)
        home = world.named("s1r0")
        results = []

        async def warned():
            home.runtime.leave("its node will go")
            results.append(await home.runtime.snapshot_copies.save_off_node())

        home.loop.start(warned())
        world.until(lambda: results, 5, "the copy")
        assert results[0] >= 5 and world.holders(1, results[0]) > {"s1r0"}
        world.until_safe(results[0] + 2)
        assert not world.holders(0, results[0] + 2).issubset({"s0r0", "s1r0"}), "its own copies no longer count"


def test_a_guest_neither_hears_of_snapshots_nor_gets_one():
    with Nodes(11, [1, 1], local_snapshot_interval=2) as world:
        world.until_safe(2)
        home = world.named("s0r0")
        copies = home.runtime.snapshot_copies
        digest = max(copies._files).digest
        sent = []
        copies._send = lambda peer, message, payload: sent.append((peer, type(message).__name__))

        def ask(peer, ticket):
            copies.handle(events.PeerUp(peer, peer, ticket))
            copies.handle(events.Received(peer, SnapshotsKept(peer, 1, True)))
            copies.handle(events.Received(peer, ChunkRequest(TransferKind.SNAPSHOT, 2, 0, digest)))

        home.inside(ask, "guest", "ticket")
        home.inside(ask, "own", "")
        world.run(0.1)
        assert {kind for peer, kind in sent if peer == "own"} == {"SnapshotsKept", "StateChunk"}
        assert not [kind for peer, kind in sent if peer == "guest"]
