"""A checkpoint from its first part to its manifest: when it is due, and who writes what."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.run_events.checkpoints import SaveSkipped
from actors.steps.recovery.checkpoint_messages import CheckpointAnnounced, PartWritten, StageComplete, StillSaving
from actors.steps.shared import events
from actors.steps.shared.effects import CommitCheckpoint, FinalizeStage, Notify, SavePart
from sharding.plan.steering import Change
from tests.actors.steps.recovery.saver import PLACE, decide, hold, parts, saver, saving, stages, tasks, words
from tests.actors.steps.support.parts import STEP, clear, notes


@pytest.mark.parametrize(
    ("every", "steps", "first", "due"),
    [
        (3, 10, 0, [3, 6, 9, 10]),  # the run's last commit, too
        (5, 10, 0, [5, 10]),
        (1, 4, 0, [1, 2, 3, 4]),
        (3, 10, 6, [9, 10]),  # the run begins with a checkpoint of commit 6
        (0, 10, 0, []),
        (20, 7, 0, [7]),
    ],
)
def test_a_checkpoint_is_due_at_its_interval(every: int, steps: int, first: int, due: list[int]) -> None:
    written = []
    for commit in range(first, steps + 1):
        one, made = saver(checkpoint_interval=every, steps=steps, first_commit=first)
        decide(one, made, commit)
        hold(one, made, commit)
        written += [task.commit for task in tasks(one)]
    assert written == due


def test_a_change_of_view_writes_no_checkpoint() -> None:
    one, made = saver()
    decide(one, made, record=None)
    hold(one, made)
    assert tasks(one) == []


def test_a_checkpoint_begins_when_the_shards_hold_the_commit() -> None:
    one, made = saver()
    decide(one, made)
    made.parameters_ready()
    hold(one, made, STEP - 1)
    assert tasks(one) == []
    hold(one, made)
    assert tasks(one) == [SavePart(0, STEP, 0, 2)]
    made.parameters_ready()
    assert len(tasks(one)) == 1, "once"


@pytest.mark.parametrize(
    ("me", "layout", "part"),
    [
        ("s0a", (2, 2), SavePart(0, STEP, 0, 2)),
        ("s0b", (2, 2), SavePart(0, STEP, 1, 2)),
        ("s1c", (1, 3), SavePart(0, STEP, 2, 3)),
        ("s0a", (1, 3), SavePart(0, STEP, 0, 1)),
    ],
)
def test_the_nth_replica_of_a_stage_writes_the_nth_part(me: str, layout: tuple[int, ...], part: SavePart) -> None:
    one, _ = saving(me, layout)
    assert tasks(one) == [part]


def test_only_holders_of_the_average_write_parts() -> None:
    """s0b was left out of the step: s0c writes the second part of two."""
    one, made = saver("s0c", (3, 1))
    decide(one, made, holders=("s1a", "s0c", "s0a"))
    hold(one, made)
    assert tasks(one) == [SavePart(0, STEP, 1, 2)]
    other, left_out = saver("s0b", (3, 1))
    decide(other, left_out, holders=("s1a", "s0c", "s0a"))
    hold(other, left_out)
    assert tasks(other) == []


def test_timelines_continue_from_the_runs_first_with_every_rollback() -> None:
    one, made = saver(first_timeline=4)
    decide(one, made, rollbacks=((5, 1), (4, 2)))
    hold(one, made)
    assert tasks(one) == [SavePart(6, STEP, 0, 2)]


@pytest.mark.parametrize(("stored", "begins"), [((0, 0), True), ((0, STEP), False), ((0, STEP + 1), False)])
def test_an_existing_checkpoint_is_not_written_again(stored: tuple[int, int], begins: bool) -> None:
    one, made = saver()
    one.saved.newest_checkpoint = stored
    decide(one, made)
    hold(one, made)
    assert bool(tasks(one)) is begins


def test_a_replica_of_another_stage_writes_nothing_for_its_last_one() -> None:
    one, made = saver()
    decide(one, made)
    one.me = replace(one.me, stage=1)
    hold(one, made)
    assert tasks(one) == []


def test_the_first_replica_finalizes_its_stage_when_all_parts_are_written() -> None:
    one, made = saving()
    made.part_saved(events.PartSaved(*PLACE, 0, b"part 0"))
    assert words(one) == [("s0b", PartWritten(*PLACE, 0, 0, b"part 0")), ("s0a", PartWritten(*PLACE, 0, 0, b"part 0"))]
    parts(made, 1)
    assert tasks(one) == []
    parts(made, 0)
    assert tasks(one) == [FinalizeStage(*PLACE, (b"part 0", b"part 1"))]
    parts(made, 0)
    assert len(tasks(one)) == 1


def test_only_the_first_replica_finalizes_a_stage_and_only_once() -> None:
    one, made = saving("s0b")
    clear(one)
    parts(made, 0, 1)
    assert tasks(one) == []
    first, sealed = saving()
    clear(first)
    stages(sealed, 0)
    parts(sealed, 0, 1)
    assert tasks(first) == []


def test_the_first_report_of_a_part_counts() -> None:
    one, made = saving()
    parts(made, 1)
    made.receive("s0b", PartWritten(*PLACE, 0, 1, b"another"))
    parts(made, 0)
    assert tasks(one)[-1] == FinalizeStage(*PLACE, (b"part 0", b"part 1"))


def test_a_complete_stage_is_reported_to_all() -> None:
    one, made = saving()
    clear(one)
    made.stage_sealed(events.StageFinalized(*PLACE, b"whole"))
    assert sorted(words(one)) == [(peer, StageComplete(*PLACE, 0, b"whole")) for peer in ("s0a", "s0b", "s1a", "s1b")]


def test_the_first_holder_writes_the_manifest_when_all_stages_are_complete() -> None:
    one, made = saving()
    clear(one)
    parts(made, 0, 1)
    clear(one)
    stages(made, 1)
    assert tasks(one) == []
    stages(made, 0)
    assert tasks(one) == [CommitCheckpoint(*PLACE, (b"stage 0", b"stage 1"))]
    stages(made, 0)
    assert len(tasks(one)) == 1
    for me in ("s0b", "s1a"):
        other, second = saving(me)
        clear(other)
        stages(second, 0, 1)
        assert tasks(other) == []


def test_a_checkpoint_exists_when_its_manifest_does() -> None:
    one, made = saving()
    clear(one)
    made.committed(events.CheckpointCommitted(*PLACE))
    assert sorted(words(one)) == [(peer, CheckpointAnnounced(*PLACE)) for peer in ("s0a", "s0b", "s1a", "s1b")]
    assert one.saved.newest_checkpoint == (-1, -1) and not made.settled
    made.receive("s0a", CheckpointAnnounced(*PLACE))
    assert one.saved.newest_checkpoint == PLACE and made.settled and one.timeouts.next_deadline() is None
    parts(made, 0, 1)
    stages(made, 0, 1)
    assert tasks(one) == [], "it is over"


@pytest.mark.parametrize(
    "message",
    [
        PartWritten(0, STEP + 3, 0, 1, b"x"),
        PartWritten(0, STEP - 1, 0, 1, b"x"),
        PartWritten(1, STEP, 0, 1, b"x"),
        PartWritten(*PLACE, 1, 1, b"x"),  # of the other stage
        PartWritten(*PLACE, 0, 2, b"x"),
        PartWritten(*PLACE, 0, -1, b"x"),
    ],
)
def test_a_part_that_does_not_exist_does_not_complete_a_stage(message: PartWritten) -> None:
    one, made = saving()
    clear(one)
    parts(made, 0)
    made.receive("s0b", message)
    assert tasks(one) == []
    parts(made, 1)
    assert len(tasks(one)) == 1


@pytest.mark.parametrize("stage", [-1, 2])
def test_a_stage_that_does_not_exist_does_not_complete_a_checkpoint(stage: int) -> None:
    one, made = saving()
    clear(one)
    stages(made, 0)
    made.receive("s1a", StageComplete(*PLACE, stage, b"x"))
    assert tasks(one) == []


def test_results_of_another_checkpoint_change_nothing() -> None:
    one, made = saving()
    clear(one)
    for place in ((0, STEP + 1), (1, STEP)):
        made.part_saved(events.PartSaved(*place, 0, b"x"))
        made.stage_sealed(events.StageFinalized(*place, b"x"))
    assert words(one) == []
    idle, nothing = saver()
    nothing.part_saved(events.PartSaved(*PLACE, 0, b"x"))
    nothing.stage_sealed(events.StageFinalized(*PLACE, b"x"))
    nothing.overdue("save", "late")
    nothing.receive("s1a", CheckpointAnnounced(*PLACE))
    nothing.peers_changed()
    assert words(idle) == []


def test_a_stop_waits_for_the_part_under_way_and_both_checkpoints_are_completed() -> None:
    one, made = saving(layout=(1,))
    decide(one, made, STEP + 1)
    hold(one, made, STEP + 1)
    clear(one)
    alone_s = made.limit_s()
    made.save_now()
    assert not tasks(one), "that would be a second copy of the state"
    assert made.limit_s() == 2 * alone_s
    made.part_saved(events.PartSaved(*PLACE, 0, b"part 0"))
    assert tasks(one) == [SavePart(0, STEP + 1, 0, 1)]
    clear(one)
    parts(made, 0)
    stages(made, 0)
    assert tasks(one) == [FinalizeStage(*PLACE, (b"part 0",)), CommitCheckpoint(*PLACE, (b"stage 0",))]
    assert not notes(one)


def test_a_writer_that_has_missed_the_leaders_word_takes_no_second_copy_and_says_so() -> None:
    one, made = saving()
    clear(one)
    for commit in (STEP + 3, STEP + 4):
        decide(one, made, commit)
        hold(one, made, commit)
    made.part_saved(events.PartSaved(*PLACE, 0, b"part 0"))
    assert not tasks(one)
    assert [effect.event for effect in one.out if isinstance(effect, Notify)] == [SaveSkipped(STEP + 3, STEP)]


def test_a_checkpoint_that_is_skipped_after_a_change_of_settings_is_made_up_for() -> None:
    one, made = saving(layout=(1,))
    changes = (Change(STEP, "{}", b"signed"),)
    one.paxos.decision = replace(one.decision, changes=changes)
    made.still_saving(one.leader.peer_id, StillSaving(0, STEP + 1, STEP))
    clear(one)
    decide(one, made, STEP + 1)
    hold(one, made, STEP + 1)
    made.part_saved(events.PartSaved(*PLACE, 0, b"part 0"))
    assert not tasks(one)
    decide(one, made, STEP + 2)
    hold(one, made, STEP + 2)
    assert tasks(one) == [SavePart(0, STEP + 2, 0, 1)], "a resume from the earlier one would undo the change"


def test_no_part_waits_for_one_that_another_replica_has_made_needless() -> None:
    one, made = saving()
    decide(one, made, STEP + 3)
    hold(one, made, STEP + 3)
    clear(one)
    made.receive("s1a", CheckpointAnnounced(*PLACE))
    made.checkpoints_changed()
    assert tasks(one) == [SavePart(0, STEP + 3, 0, 2)]
