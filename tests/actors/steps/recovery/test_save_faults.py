"""Saving while a holder is late, gone, or has lost its commit."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.recovery.checkpoint_messages import CheckpointAnnounced, PartWritten, SaveOrdered, StageComplete
from actors.steps.shared import events
from actors.steps.shared.effects import CommitCheckpoint, FinalizeStage, Notify, SavePart, Send
from actors.steps.shared.hooks import DecisionChange
from tests.actors.steps.recovery.saver import PLACE, decide, hold, parts, saver, saving, stages, tasks, words
from tests.actors.steps.support.parts import STEP, clear, notes, wanted


def test_the_first_other_holder_writes_the_part_of_a_lost_one() -> None:
    for me, taken in (("s0a", [SavePart(*PLACE, 2, 3)]), ("s0b", [])):
        one, made = saving(me, (3, 1))
        clear(one)
        one.peers.reachable.discard("s0c")
        made.peers_changed()
        assert tasks(one) == taken
        made.peers_changed()
        assert tasks(one) == taken, "once"
        said = [effect.event.sentence for effect in wanted(one, Notify)]
        assert said == ["S0A writes the part of S0C, which is gone"] * len(taken)


@pytest.mark.parametrize("how", ["unreachable", "dead", "moved", "out of the view"])
def test_a_holder_that_cannot_write_is_replaced_whatever_it_did_before(how: str) -> None:
    one, made = saving()
    clear(one)
    if how == "unreachable":
        one.peers.reachable.discard("s0b")
    elif how == "dead":
        one.peers.gone["s0b"] = "dead"
    else:
        members = [member for member in one.view.members if member.peer_id != "s0b"]
        if how == "moved":
            members.append(type(one.me)("s0b", 1, "S0B", 1))
        one.paxos.view = type(one.view)(1, tuple(sorted(members)))
    made.peers_changed()
    assert tasks(one) == [SavePart(*PLACE, 1, 2)]


def test_a_holder_that_is_lost_at_the_start_is_replaced_at_once() -> None:
    one, made = saver()
    decide(one, made)
    one.peers.reachable.discard("s0b")
    hold(one, made)
    assert tasks(one) == [SavePart(*PLACE, 0, 2), SavePart(*PLACE, 1, 2)]


def test_a_written_part_is_not_written_again_when_its_writer_is_lost() -> None:
    one, made = saving()
    parts(made, 1)
    clear(one)
    one.peers.reachable.discard("s0b")
    made.peers_changed()
    assert tasks(one) == []


@pytest.mark.parametrize("busy", ["applying", "held"])
def test_only_holders_of_the_commit_write_for_others(busy: str) -> None:
    one, made = saving()
    clear(one)
    one.peers.reachable.discard("s0b")
    if busy == "held":
        one.held.commit = STEP + 1
    else:
        one.held.applying = object()  # type: ignore[assignment]
    made.peers_changed()
    assert tasks(one) == []


def test_a_holder_that_reports_its_part_as_lost_is_replaced() -> None:
    one, made = saving("s0b", (3, 1))
    clear(one)
    made.receive("s0a", PartWritten(*PLACE, 0, 0, b""))
    assert tasks(one) == [SavePart(*PLACE, 0, 3)], "s0b is the first of those that are able"
    clear(one)
    made.receive("s0b", PartWritten(*PLACE, 0, 0, b"part 0"))
    parts(made, 1, 2)
    assert tasks(one) == [FinalizeStage(*PLACE, (b"part 0", b"part 1", b"part 2"))]
    clear(one)
    stages(made, 0, 1)
    assert tasks(one) == [CommitCheckpoint(*PLACE, (b"stage 0", b"stage 1"))]


def test_overdue_parts_are_written_by_the_first_other_holder() -> None:
    """Patience for the parts is 12 s at first; s0a is the first other one for parts 1 and 2, and s0b for part 0."""
    for me, taken in (("s0a", [1, 2]), ("s0b", [0]), ("s0c", [])):
        one, made = saving(me, (3, 1))
        clear(one)
        assert one.timeouts.next_deadline() == 12.0
        one.timeouts.expired(12.0)
        made.overdue("save", "not all parts are there")
        assert [task.part for task in tasks(one)] == taken
        assert one.timeouts.is_running(("save",))
        assert all(" which is late" in effect.event.sentence for effect in wanted(one, Notify)[1:])
        parts(made, 0, 1, 2)
        sealed = [task for task in tasks(one) if isinstance(task, FinalizeStage)]
        assert len(sealed) == (me == "s0a"), "late parts are no reason to seal out of turn"


def test_an_overdue_stage_or_manifest_is_completed_by_the_next_holder() -> None:
    for me, seals, commits in (("s0a", [0, 2], [0]), ("s0b", [1, 3], [1])):
        sealed, committed = [], []
        one, made = saving(me)
        parts(made, 0, 1)
        for turn in range(4):
            sealed += [turn for task in tasks(one) if isinstance(task, FinalizeStage)]
            clear(one)
            made.overdue("save", "not all stages are there")
        assert sealed == seals
        other, whole = saving(me)
        parts(whole, 0, 1)
        stages(whole, 0, 1)
        for turn in range(4):
            committed += [turn for task in tasks(other) if isinstance(task, CommitCheckpoint)]
            clear(other)
            other.timeouts.cancel(("save",))
            whole.overdue("save", "no manifest")
            assert other.timeouts.is_running(("save",))
        assert committed == commits, "four held the commit"


def test_the_timer_for_the_other_stages_begins_when_all_parts_are_written() -> None:
    one, made = saving()
    one.now = 5.0
    parts(made, 0)
    assert one.timeouts.next_deadline() == 12.0
    parts(made, 1)
    assert one.timeouts.next_deadline() == 17.0
    assert one.timeouts.timeout("parts") == 50.0, "ten times five seconds"


def test_a_holder_whose_turn_comes_acts_at_once() -> None:
    one, made = saving("s0b")
    parts(made, 0, 1)
    clear(one)
    one.peers.reachable.discard("s0a")
    made.peers_changed()
    assert tasks(one) == [FinalizeStage(*PLACE, (b"part 0", b"part 1"))]
    clear(one)
    stages(made, 0, 1)
    assert tasks(one) == [CommitCheckpoint(*PLACE, (b"stage 0", b"stage 1"))]


def test_a_peer_that_comes_or_moves_gets_the_reports_that_it_may_have_missed() -> None:
    one, made = saving()
    made.part_saved(events.PartSaved(*PLACE, 0, b"mine"))
    parts(made, 0, 1)
    clear(one)
    made.peers_changed()
    assert words(one) == [("s0b", PartWritten(*PLACE, 0, 0, b"mine")), ("s0a", PartWritten(*PLACE, 0, 0, b"mine"))]
    stages(made, 0)
    clear(one)
    made.peers_changed()
    assert [to for to, word in words(one) if word == StageComplete(*PLACE, 0, b"stage 0")] == [
        "s0b",
        "s1a",
        "s1b",
        "s0a",
    ]
    second, other = saving("s0b")
    stages(other, 0)
    clear(second)
    other.peers_changed()
    assert words(second) == [], "the first one says it"


def test_a_holder_that_loses_the_commit_before_writing_tells_all_holders() -> None:
    one, made = saving(layout=(3, 1))
    clear(one)
    one.peers.reachable.discard("s0c")
    made.shards_lost()
    assert words(one) == [("s0b", PartWritten(*PLACE, 0, 0, b"")), ("s1a", PartWritten(*PLACE, 0, 0, b""))]
    written, done = saving()
    done.part_saved(events.PartSaved(*PLACE, 0, b"mine"))
    clear(written)
    done.shards_lost()
    assert words(written) == [], "its part is in the store"


def test_a_holder_that_loses_the_average_before_applying_it_reports_that() -> None:
    one, made = saver("s0b")
    decide(one, made)
    made.shards_lost()
    assert [word for _, word in words(one)] == [PartWritten(*PLACE, 0, 1, b"")] * 3
    hold(one, made)
    assert tasks(one) == [SavePart(*PLACE, 1, 2)], "the commit has returned"
    other, gone = saver("s0b")
    decide(other, gone)
    clear(other)
    other.held.applying = None
    gone.slot_begun()
    assert [word for _, word in words(other)] == [PartWritten(*PLACE, 0, 1, b"")] * 3


def test_a_participant_without_the_commit_reports_no_loss() -> None:
    one, made = saver("s0b")
    decide(one, made, holders=("s0a", "s1a"))
    made.shards_lost()
    idle, nothing = saver()
    nothing.shards_lost()
    assert words(one) == words(idle) == []


def test_rebuilt_shards_write_the_parts_that_were_missing() -> None:
    one, made = saving(layout=(1, 2))
    parts(made, 0)
    stages(made, 1)
    made.shards_lost()
    clear(one)
    made.peers_changed()
    assert tasks(one) == [FinalizeStage(*PLACE, (b"part 0",))], "what was under way is gone with the shards"


def test_a_substitute_that_lost_the_commit_writes_the_part_when_it_holds_it_again() -> None:
    one, made = saving()
    one.peers.reachable.discard("s0b")
    made.peers_changed()
    made.shards_lost()
    clear(one)
    made.peers_changed()
    assert tasks(one) == [SavePart(*PLACE, 1, 2)]


def test_a_holder_that_lost_its_commit_finalizes_nothing_until_it_has_written_its_part() -> None:
    one, made = saving()
    clear(one)
    made.receive("s0a", PartWritten(*PLACE, 0, 0, b""))
    made.receive("s0b", PartWritten(*PLACE, 0, 0, b"part 0"))
    parts(made, 1)
    assert tasks(one) == []
    alone, only = saving(layout=(1, 2))
    clear(alone)
    only.receive("s0a", PartWritten(*PLACE, 0, 0, b""))
    parts(only, 0)
    assert tasks(alone) == [FinalizeStage(*PLACE, (b"part 0",))]


def test_a_holder_writes_its_part_when_its_shards_hold_the_commit_again() -> None:
    one, made = saving()
    made.shards_lost()
    clear(one)
    made.parameters_ready()
    assert tasks(one) == [SavePart(*PLACE, 0, 2)]
    made.parameters_ready()
    assert len(tasks(one)) == 1 and notes(one) == [], "once, in the same checkpoint"
    made.shards_lost()
    clear(one)
    decide(one, made, STEP + 1)
    hold(one, made, STEP + 1)
    assert tasks(one) == [], "the next step does not bring the commit back"


def test_another_decision_does_not_interrupt_a_checkpoint() -> None:
    one, made = saving()
    clear(one)
    before, one.paxos.decision = one.decision, replace(one.decision, step=STEP + 1)
    made.decided(DecisionChange(before, one.view, one.decision))
    made.slot_begun()
    assert words(one) == [] and one.timeouts.is_running(("save",))


def test_a_failing_store_is_reported_to_all_with_the_reason() -> None:
    one, made = saving()
    parts(made, 0, 1)
    clear(one)
    made.failed(events.SaveFailed(*PLACE, "x" * 500))
    assert sorted(words(one)) == [
        (peer, CheckpointAnnounced(*PLACE, "x" * 400, alone=True)) for peer in ("s0a", "s0b", "s1a", "s1b")
    ]
    made.peers_changed()
    assert not tasks(one), "it is the turn of the other replica"
    made.receive("s0b", CheckpointAnnounced(*PLACE, "full", alone=True))
    assert FinalizeStage(*PLACE, (b"part 0", b"part 1")) in tasks(one), "it may be tried again"
    clear(one)
    made.failed(events.SaveFailed(0, STEP - 3, "old"))
    assert notes(one) == ["checkpoint"] and all(word.alone for _, word in words(one))


def test_a_refused_part_that_no_other_holder_writes_is_tried_again() -> None:
    one, made = saving()
    parts(made, 1)
    made.failed(events.SaveFailed(*PLACE, "timed out"))
    clear(one)
    for _ in range(2):
        made.overdue("save", "")
        assert tasks(one) == [SavePart(*PLACE, 0, 2)], "but not while it is being written"


@pytest.mark.parametrize("absent", [set(), {"s1b"}])
def test_the_leader_orders_a_checkpoint_anew_if_a_holder_was_gone_before_it_began(absent: set[str]) -> None:
    one, made = saver()
    one.peers.reachable -= absent
    decide(one, made)
    hold(one, made)
    assert not made.order(one.peers.reachable)
    assert any(isinstance(effect.message, SaveOrdered) for effect in wanted(one, Send)) == bool(absent)
