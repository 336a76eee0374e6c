"""Reports about checkpoints: kept if they are early, and sent to reachable peers only."""

from __future__ import annotations

from actors.steps.recovery.checkpoint_messages import PartWritten, StageComplete
from actors.steps.shared import events
from actors.steps.shared.effects import CommitCheckpoint, FinalizeStage
from tests.actors.steps.recovery.saver import PLACE, decide, hold, parts, saver, saving, stages, tasks, words
from tests.actors.steps.support.parts import STEP, clear


def test_early_reports_of_a_checkpoint_are_kept() -> None:
    one, made = saver()
    decide(one, made)
    parts(made, 1)
    made.receive("s1a", StageComplete(*PLACE, 1, b"stage 1"))
    hold(one, made)
    clear(one)
    parts(made, 0)
    assert tasks(one) == [FinalizeStage(*PLACE, (b"part 0", b"part 1"))]
    clear(one)
    stages(made, 0)
    assert tasks(one) == [CommitCheckpoint(*PLACE, (b"stage 0", b"stage 1"))]


def test_the_newest_256_early_reports_are_kept() -> None:
    for more, sealed in ((255, 1), (256, 0)):
        one, made = saver()
        decide(one, made)
        parts(made, 0)
        for _ in range(more):
            parts(made, 1)
        hold(one, made)
        assert len(tasks(one)) == 1 + sealed


def test_reports_of_the_next_checkpoint_are_kept_while_this_one_is_written() -> None:
    one, made = saving()
    made.receive("s0b", PartWritten(0, STEP + 3, 0, 1, b"next"))
    made.receive("s0b", PartWritten(0, STEP - 3, 0, 1, b"old"))
    parts(made, 1)
    decide(one, made, STEP + 3)
    hold(one, made, STEP + 3)
    clear(one)
    made.receive("s0a", PartWritten(0, STEP + 3, 0, 0, b"mine"))
    assert tasks(one) == [FinalizeStage(0, STEP + 3, (b"mine", b"next"))]


def test_reports_of_an_existing_checkpoint_are_not_kept() -> None:
    one, made = saver()
    one.saved.newest_checkpoint = PLACE
    parts(made, 1)
    one.saved.newest_checkpoint = (-1, -1)
    decide(one, made)
    hold(one, made)
    clear(one)
    parts(made, 0)
    assert tasks(one) == []


def test_nothing_is_sent_to_unreachable_peers() -> None:
    one, made = saving(layout=(3, 1))
    clear(one)
    one.peers.reachable -= {"s0b"}
    made.part_saved(events.PartSaved(*PLACE, 0, b"mine"))
    assert [to for to, _ in words(one)] == ["s0c", "s0a"]
