"""Writers die while a checkpoint is written, on a Ray cluster in virtual time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.recovery.checkpoint_messages import PartWritten
from actors.steps.shared import effects
from checkpoint.catalog import CheckpointState, catalog
from checkpoint.storage.store import Store
from tests.integration.nodes import Cluster
from tests.integration.nodes_world import Happening, NodesWorld

pytestmark = pytest.mark.slow


def never_write(homes):
    for home in homes:
        home.skips = lambda effect: isinstance(effect, effects.SavePart)


@pytest.mark.parametrize(("dies_at", "expected"), [(10, {10}), (12, {13, 14})])
def test_a_majority_is_lost_with_its_parts_unwritten_and_the_survivors_save_at_once(tmp_path, dies_at, expected):
    """The checkpoint is that of commit 10. They complete it if they still hold it, and otherwise write the next one."""
    world = NodesWorld(1, tmp_path, 1, 3, steps=22)
    homes = world.world.homes.values()
    for home in homes:  # they start in the first tick
        home.spec = replace(home.spec, checkpoint=replace(home.spec.checkpoint, interval=10, keep_last=9))
    never_write(map(world.world.named, ("s0r0", "s0r1")))
    while world.reached < dies_at:
        world.tick()
    assert world.play([Happening(0, "kill", (0, 1))]).restarts == []
    saved = sorted(one.id.commit for one in catalog(Store.open(str(tmp_path))) if one.state is CheckpointState.GOOD)
    assert saved[0] in expected and saved[1:] == [20, 22]


def lose_after(world, message, *names):
    """Let nodes vanish when each has sent its receipt, before any other has a copy of their parts."""
    told = set()

    def watch(home, effect):
        if home.name in names and isinstance(effect, effects.Send) and isinstance(effect.message, message):
            home.runtime.keeping.handle = lambda event: None
            told.add(home.name)

    world.watch = watch
    while told != set(names):
        world.run(0.05)
    world.run(0.05)
    world.lose(*names)


def test_a_part_that_is_lost_with_its_node_costs_no_interval(tmp_path):
    with Cluster(tmp_path, 2, [3], rules={"interval": 10}, steps=19) as world:
        lose_after(world, PartWritten, "s0r1")
        world.until_saved(10)
        assert 10 < world.mirror()[0] <= 14


@pytest.mark.parametrize("wait_s", [0, 40])
@pytest.mark.parametrize(
    ("layout", "lost"), [([3], ["s0r1"]), ([3], ["s0r0", "s0r1"]), ([2, 2], ["s0r0", "s1r1"])], ids=str
)
def test_a_stop_saves_the_commit_whose_checkpoint_waits_for_a_lost_node(tmp_path, layout, lost, wait_s):
    """Only the first loss leaves a quorum."""
    with Cluster(tmp_path, 3, layout, rules={"interval": 3}, steps=90) as world:
        lose_after(world, PartWritten, *lost)
        world.run(wait_s if len(lost) > 1 else wait_s / 20)
        for home in world.up():
            home.inside(lambda home=home: home.runtime.stop("a user wants it", save=True))
        world.may_end = True
        world.until(lambda: all(home.runtime.log.ended_at for home in world.up()), 60, "the stop")
        assert world.mirror()[:1] == [len(world.invariants.steps)]
