"""The checkpoints of a run whose Ray nodes share no folder, in virtual time."""

from __future__ import annotations

from functools import partial

import pytest

from actors.steps.recovery.checkpoint_messages import StageComplete
from actors.steps.recovery.transfer_messages import ChunkRequest, TransferKind
from actors.steps.shared import effects, events
from checkpoint.catalog import newest_good
from checkpoint.reader import open_checkpoint
from tests.effort import some_seeds
from tests.integration.helpers import assert_trained, committed, voters
from tests.integration.nodes import Cluster

pytestmark = pytest.mark.slow


def first_repeated_step(world):
    return min(step for step, record in world.invariants.steps.items() if record.era)


def test_each_file_is_on_two_nodes_and_the_driver_gets_the_model_with_its_optimizer(tmp_path):
    placed = {"s0r0": "a", "s0r1": "a", "s1r0": "a", "s1r1": "b"}
    with Cluster(tmp_path, 1, [2, 2], placed, steps=15) as world:
        world.settle(600)
        assert_trained(world)
        assert world.keepers(15) == 2
        assert not world.nodes["b"].has("t*-c0000000003"), "the nodes apply keep_last, too"
        assert world.mirror() == [15, 12, 9]
        names = open_checkpoint(world.store, newest_good(world.store)[0]).names()
        assert any(name.startswith("optimizer.") and ".step." not in name for name in names)
        assert (tmp_path / "driver/t0000-c0000000015/stage-0001/.metadata").exists()


def test_a_run_on_one_node_gets_checkpoints_and_a_second_node_copies_the_newest(tmp_path):
    with Cluster(tmp_path, 2, [1, 1], {"s0r0": "a", "s1r0": "a"}, rules={"interval": 20}, steps=39) as world:
        world.until_saved(20)
        assert world.keepers(20) == 1
        world.arrive("new")
        world.until(lambda: world.keepers(20) == 2, 20, "a second copy")


def test_the_copies_of_a_lost_node_are_made_again_within_seconds(tmp_path):
    with Cluster(tmp_path, 3, [2, 2], rules={"interval": 30}, steps=59) as world:
        world.until_saved(30)
        world.lose("s0r0")
        assert world.keepers(30) == 1
        world.until(lambda: world.keepers(30) == 2, 30, "another copy")


def test_nodes_that_see_the_drivers_folder_make_no_copies_and_a_later_one_may_lack_it(tmp_path):
    with Cluster(tmp_path, 4, [1, 1], sharing=("s0r0", "s1r0"), steps=30) as world:
        world.until_saved(3)
        assert 3 in world.mirror()
        files = list((tmp_path / "driver").glob("**/t0000-c0000000003/*/*.distcp"))
        assert len(files) == 4 and len({file.stat().st_ino for file in files}) == 2, "one for each stage, and its link"
        world.arrive("late")
        world.settle(600)
        assert_trained(world)
        assert world.nodes["late"].has("t*-c0000000030/*/*.distcp") and world.mirror()[0] == 30


def test_a_newcomer_loads_a_lost_stage_from_its_keeper_without_any_driver(tmp_path):
    with Cluster(tmp_path, 5, [1, 1, 1], rules={"interval": 6}, steps=14) as world:
        world.until_saved(6)
        committed(world, 8)
        world.lose("s1r0")
        world.arrive("new")
        world.settle(1200)
        assert_trained(world)
        assert first_repeated_step(world) == 6
        assert world.mirror()[0] == 14


@pytest.mark.parametrize(("mirrored", "expected"), [(12, 12), (6, 6)])
def test_without_its_keepers_a_stage_comes_from_the_newest_checkpoint_in_the_drivers_folder(
    tmp_path, mirrored, expected
):
    with Cluster(tmp_path, 6, [1] * 5, rules={"interval": 6}, steps=17) as world:
        world.until_saved(mirrored)
        assert world.mirror()[0] == mirrored
        world.until_saved(12)
        world.lose(*(name for name, node in world.nodes.items() if node.has("t*-c0000000012/stage-0001/*.distcp")))
        assert world.keepers(12) == 0
        world.arrive("new0")
        world.arrive("new1")
        world.settle(1200)
        assert_trained(world)
        assert first_repeated_step(world) == expected


@pytest.mark.parametrize("seed", some_seeds(4))
def test_the_last_checkpoint_is_written_again_if_a_node_is_lost_with_its_part(tmp_path, seed):
    with Cluster(tmp_path, seed, [2, 2], rules={"interval": 50}, steps=4) as world:

        def lose_writer(home, effect):
            has_written = isinstance(effect, effects.Send) and type(effect.message).__name__ == "PartWritten"
            if home.name == "s0r1" and has_written and world.node_of("s0r1").is_alive:
                world.node_of("s0r1").is_alive = False
                world.kernel.after(0.001, world.lose, "s0r1")

        world.watch = lose_writer
        world.settle(300)
        assert not world.node_of("s0r1").is_alive
        assert world.mirror() == [4]


def test_checkpoints_go_on_if_the_one_who_was_to_write_a_manifest_has_begun_the_next(tmp_path):
    """The others wait for that manifest, and would leave out checkpoints for ten minutes."""
    with Cluster(tmp_path, 9, [2, 2], steps=30) as world:
        first = min(world.homes)

        def is_late(effect):
            message = getattr(effect, "message", None)
            is_complete = isinstance(message, StageComplete) and message.commit == 3
            return is_complete and effect.to == first

        for home in world.homes.values():
            if home.spec.stage != world.homes[first].spec.stage:
                home.skips = is_late
        world.until_saved(6)
        assert len(world.invariants.steps) < 20


def test_a_node_that_leaves_hands_over_the_only_copies(tmp_path):
    with Cluster(tmp_path, 7, [1, 1], {"s0r0": "a", "s1r0": "a"}, rules={"interval": 20}, steps=39) as world:
        world.until_saved(20)
        old = [world.named("s0r0"), world.named("s1r0")]
        asked = []
        for home in old:  # their link is too busy for any copy, as it may be with large stages
            home.runtime.keeping.handle = partial(slow_to_serve, home.runtime.keeping.handle, asked)
            home.inside(home.runtime.leave, "its node drains")
        world.arrive("new0")
        world.arrive("new1")
        world.until(lambda: voters(world) == {"new0", "new1"}, 60, "the handover of the stages")
        assert world.keepers(20) == 1 and any(home.runtime.log.ended_at is None for home in old)
        for home in old:
            del home.runtime.keeping.handle
        for handle, event in asked:
            world.homes[handle.__self__._context.me.peer_id].inside(handle, event)
        world.until(lambda: all(home.runtime.log.ended_at for home in old), 10, "their departure")
        world.nodes["a"].is_alive = False
        assert 20 in world.mirror()


def slow_to_serve(handle, asked, event):
    if isinstance(getattr(event, "message", None), ChunkRequest):
        asked.append((handle, event))
    else:
        handle(event)


def test_a_guest_gets_no_file_of_an_unsealed_checkpoint(tmp_path):
    with Cluster(tmp_path, 8, [1, 1], steps=30) as world:
        world.until_saved(3)
        keeping = world.named("s0r0").runtime.keeping
        digest = next(blob.digest for path, blob in keeping._folder.files.items() if path.endswith(".distcp"))
        sent = []
        keeping._send = lambda to, *_: sent.append(to)
        for peer, ticket in (("guest", "ticket/1"), ("replacement", "")):
            keeping.handle(events.PeerUp(peer, peer, ticket))
            keeping.handle(events.Received(peer, ChunkRequest(TransferKind.FILE, 0, 0, digest)))
        assert set(sent) == {"replacement"}
