"""A store that is slow or hangs, in virtual time: a save under way finishes, and no writer has two at once."""

from collections import defaultdict

import pytest

from actors.steps.recovery.checkpoint_messages import StillSaving
from actors.steps.shared import effects, events
from orchestrator.testing.faults import WorldFault
from sharding.train_config import LostStagePolicy
from tests.worlds.steps.world import StepWorld

INTERVAL = 2
ANSWERS = (events.PartSaved, events.StageFinalized, events.CheckpointCommitted)


class BlockingWorld(StepWorld):
    """Holds back the store's answers of some kinds, and fails if a member's shards write two checkpoints at once."""

    def __init__(self, *given, blocked=(), only="", **changes):
        self.blocked = blocked
        self.only = only
        self.held = []
        self.writing = defaultdict(set)
        self.begun = set()
        changes = {"checkpoint_interval": INTERVAL, "validate_every": 0, "num_microbatches": 2, **changes}
        super().__init__(*given, rebalance=False, **changes)

    def perform(self, node, effect):
        if isinstance(effect, effects.SavePart):
            self.begun.add(effect.commit)
            writing = self.writing[node.name, node.generation]
            writing.add((effect.commit, effect.part))
            unfinished = {commit for commit, _ in writing if commit > self.newest}
            assert len(unfinished) <= 1, f"{node.name} holds copies of {unfinished}"
        super().perform(node, effect)

    def deliver(self, node, generation, event):
        if isinstance(event, self.blocked) and self.only in node.name:
            self.held.append((node, generation, event))
            return
        if isinstance(event, events.PartSaved):
            self.writing[node.name, generation].discard((event.commit, event.part))
        super().deliver(node, generation, event)

    def answer(self):
        self.blocked = ()
        for held in self.held:
            self.deliver(*held)

    def reach(self, step):
        deadline = self.now + 1000
        while len(self.decided) < step:
            assert self.now < deadline and not self.failures
            self.run(0.1)

    @property
    def commits(self):
        return [commit for _, commit in self.store.complete]

    @property
    def newest(self):
        return max(self.commits, default=0)

    @property
    def skips(self):
        return {text for _, _, _, text in self.said if "is skipped" in text}


@pytest.mark.parametrize("layout", [[1], [2, 2]], ids=str)
def test_a_store_that_takes_longer_than_the_interval_gets_checkpoints_and_the_last_one(layout):
    world = BlockingWorld(1, layout, steps=30)
    world.storage.stage_s = 12.0 * layout[0]
    world.reach(29)
    assert INTERVAL in world.commits and world.skips
    assert world.settle(1000) == ""
    assert sorted(world.commits) == sorted(world.begun), "whatever was begun is complete"
    assert world.newest == 30


@pytest.mark.parametrize("blocked", ANSWERS, ids=lambda kind: kind.__name__)
def test_a_store_that_blocks_for_20_intervals_is_reported_and_has_checkpoints_once_it_answers(blocked):
    world = BlockingWorld(2, [2, 1], steps=60, blocked=blocked, min_timeout_s=100.0)
    world.reach(21 * INTERVAL + 1)
    assert world.begun == {INTERVAL}
    wanted = "the checkpoint of commit {} is skipped, because that of commit 2 is still being written"
    assert world.skips == {wanted.format(number * INTERVAL) for number in range(2, 22)}
    world.answer()
    world.reach(26 * INTERVAL)
    assert world.commits[0] == INTERVAL and world.newest > 21 * INTERVAL


@pytest.mark.parametrize("stops", [False, True], ids=["end", "stop"])
def test_the_last_checkpoint_follows_a_slow_one_although_both_take_longer_than_one_may(stops):
    world = BlockingWorld(3, [1, 1], steps=100 if stops else 5, min_timeout_s=3.0)
    world.storage.stage_s = 70.0  # the run waits 90 s for one checkpoint
    world.reach(5)
    for node in world.nodes.values() if stops else ():
        world.give(node, events.SaveAndStop("enough"))
    world.run(200.0)
    assert world.commits == [INTERVAL, len(world.decided) if stops else 5]
    assert len(world.failures if stops else world.finished) == 2


def test_a_checkpoint_whose_writer_has_died_holds_up_no_later_one():
    world = BlockingWorld(4, [2, 2], steps=24, on_stage_lost=LostStagePolicy.ROLLBACK)
    world.storage.stage_s = 12.0
    world.reach(INTERVAL + 1)
    world.blocked, world.only = events.PartSaved, "s1r1"
    world.reach(INTERVAL + 2)
    world.begin(WorldFault(world.now, "kill", ("s1r1",), 0.0))
    world.reach(23)
    assert INTERVAL not in world.commits and world.newest > INTERVAL


def test_a_replica_writes_the_last_part_of_one_whose_store_hangs_for_good():
    world = BlockingWorld(5, [2, 1], steps=7, blocked=events.PartSaved, only="s0r1")
    assert world.settle(1000) == ""
    assert world.commits == [7]


def test_a_liar_cannot_keep_the_run_from_saving():
    def lie(name, effect):
        if name != "s0r0" or not isinstance(effect, effects.Send):
            return [effect]
        step = world.named(name).core.step
        return [effects.Send(effect.to, StillSaving(0, step + 1, step)), effect]

    world = BlockingWorld(6, [2, 2], steps=12, checkpoint_interval=4, liars=1, liar="s0r0", compute_s=1.0)
    world._meddle = lie
    assert world.settle(1000) == ""
    assert world.commits == [4, 8, 12]
