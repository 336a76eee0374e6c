"""One averaging round at one replica: what it sends, what it waits for, and which averages it keeps."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.consensus.leader_messages import AveragingStalled, StartAveraging
from actors.steps.rounds.replica_round import MAX_AT_ONCE, ReplicaRound
from actors.steps.shared import arrays
from actors.steps.shared.arrays import Float32
from actors.steps.shared.effects import ExportGradient, GiveWay, Send
from actors.steps.shared.events import Resumed
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.step_state import StepContext
from tests.actors.steps.support.parts import STEP, clear, context, hash_of_average, vector, wanted

SCATTER, GATHER = AllReducePhase.SCATTER, AllReducePhase.GATHER
MINE = vector(1, 2, 3, 4)


def order(number: int = 2, group: tuple[str, ...] = ("s0a", "s0b"), ballot: int = 0) -> StartAveraging:
    return StartAveraging(9, ballot, number, STEP, {0: group, 1: ("s1a",)}, {})


def averaging(*, begun: bool = True) -> tuple[StepContext, ReplicaRound]:
    """s0a, which owns the first two of four values; s0b owns the others."""
    one = context("s0a")
    made = ReplicaRound(one)
    if begun:
        made.begin(order())
    return one, made


def piece(phase: AllReducePhase, chunk: int, number: int = 2, ballot: int = 0, step_id: int = STEP) -> GradientSlice:
    return GradientSlice(step_id, 9, ballot, number, phase, chunk)


def receive(made: ReplicaRound, number: int = 2, add: float = 0.0) -> None:
    """All that s0b sends in a round: its values of our chunk, and the sum of its own."""
    made.slice("s0b", piece(SCATTER, 0, number), vector(10 + add, 20))
    made.slice("s0b", piece(GATHER, 1, number), vector(33, 44))


def sent(one: StepContext) -> list[tuple[str, Any, list[float]]]:
    return [(send.to, send.message, send.payload[0].tolist()) for send in wanted(one, Send)]


def whole_round(one: StepContext, made: ReplicaRound, number: int, add: float) -> str:
    """Make an average, another one for each `add`; returns its hash."""
    made.begin(order(number))
    assert made.awaits(wanted(one, ExportGradient)[-1].number)
    made.exported(MINE.copy())
    receive(made, number, add)
    assert made.complete and made.completed is not None
    return made.completed.digest


def test_a_round_begins_with_the_export_of_the_gradient() -> None:
    one, made = averaging()
    (export,) = wanted(one, ExportGradient)
    assert (export.step, made.awaits(export.number), one.timeouts.is_running(("export",))) == (STEP, True, True)
    assert not made.awaits(export.number + 1)
    made.begin(order(3))
    again = wanted(one, ExportGradient)[-1]
    assert again.number != export.number, "the shards' answers to earlier requests may hold something else"
    assert (made.awaits(export.number), made.awaits(again.number)) == (False, True)
    made.exported(MINE.copy())
    assert not made.awaits(again.number)


def test_every_slice_names_its_round() -> None:
    one, made = averaging()
    made.exported(MINE.copy())
    assert sent(one) == [("s0b", piece(SCATTER, 1), [3, 4])]
    assert not one.timeouts.is_running(("export",)) and one.timeouts.is_running(("reduce",))
    clear(one)
    made.slice("s0b", piece(SCATTER, 0), vector(10, 20))
    assert sent(one) == [("s0b", piece(GATHER, 0), [11, 22])]
    assert not made.complete and made.completed is None
    made.slice("s0b", piece(GATHER, 1), vector(33, 44))
    assert made.complete and not one.timeouts.is_running(("reduce",))


def test_the_average_is_known_by_its_hash() -> None:
    _, made = averaging()
    made.exported(MINE.copy())
    receive(made)
    done = made.completed
    assert done is not None
    assert done.average.tolist() == [11, 22, 33, 44]
    assert done.digest == hash_of_average(vector(11, 22, 33, 44), 2)
    assert (done.step, done.sum_of_squares, done.replicas) == (STEP, 121.0 + 484 + 1089 + 1936, 2)
    assert made.known(done.digest) is done and made.known("other") is None


def test_a_single_replica_completes_with_its_own_gradient() -> None:
    one, made = averaging(begun=False)
    made.begin(order(2, ("s0a",)))
    made.exported(MINE.copy())
    assert made.complete and made.completed is not None
    assert (made.completed.average.tolist(), made.completed.replicas) == ([1, 2, 3, 4], 1)
    assert not one.timeouts.is_running(("reduce",))


@pytest.mark.parametrize("begun", [False, True], ids=["before the order", "before its own gradient"])
def test_early_slices_are_kept(begun: bool) -> None:
    _, made = averaging(begun=begun)
    receive(made)
    if not begun:
        made.begin(order())
    assert not made.complete
    made.exported(MINE.copy())
    assert made.complete
    made.begin(order(3))
    made.exported(MINE.copy())
    assert not made.complete


@pytest.mark.parametrize(("ballot", "number"), [(1, 2), (2, 1)], ids=["an earlier number", "an earlier ballot"])
def test_slices_of_an_earlier_round_change_nothing(ballot: int, number: int) -> None:
    one, made = averaging(begun=False)
    made.begin(order(2, ballot=2))
    made.exported(MINE.copy())
    for phase, chunk in ((SCATTER, 0), (GATHER, 1)):
        made.slice("s0b", piece(phase, chunk, number, 2 if number == 1 else ballot), vector(1, 1))
    assert not made.complete and one.ignored["a slice of an earlier round"] == 2
    assert one.timeouts.next_deadline() == 12.0


def test_slices_of_a_later_round_wait_for_their_order() -> None:
    _, made = averaging()
    made.exported(MINE.copy())
    receive(made, number=3)
    assert not made.complete
    made.begin(order(3))
    made.exported(MINE.copy())
    assert made.complete


def test_the_oldest_of_too_many_early_slices_is_dropped() -> None:
    """4,096 are kept: of the two that are needed one is among the dropped."""
    one, made = averaging(begun=False)
    made.slice("s0b", piece(SCATTER, 0), vector(10, 20))
    for _ in range(4095):
        made.slice("s0b", piece(GATHER, 1), vector(33, 44))
    assert one.ignored.total() == 0
    made.slice("s0b", piece(GATHER, 1), vector(33, 44))
    assert one.ignored["a slice too early"] == 1
    made.begin(order())
    made.exported(MINE.copy())
    assert not made.complete
    assert made.stalled() == AveragingStalled(9, 0, 2, ("s0b",))
    made.slice("s0b", piece(SCATTER, 0), vector(10, 20))
    assert made.complete


def test_a_round_with_progress_has_its_full_time_again() -> None:
    one, made = averaging()
    made.exported(MINE.copy())
    one.now = 11.0
    made.slice("s0b", piece(SCATTER, 0), vector(10, 20))
    assert one.timeouts.expired(22.9) == []
    assert [key for key, _ in one.timeouts.expired(23.0)] == [("reduce",)]


def test_a_stuck_round_names_the_missing_replicas_and_waits_again() -> None:
    one = context("s0a", (3, 1))
    made = ReplicaRound(one)
    assert made.stalled() is None
    made.begin(order(2, ("s0a", "s0b", "s0c")))
    assert made.stalled() is None, "its own gradient is not there yet"
    made.exported(vector(1, 2, 3))
    made.slice("s0b", piece(SCATTER, 0), vector(10))
    one.timeouts.expired(12.0)
    one.now = 12.0
    assert made.stalled() == AveragingStalled(9, 0, 2, ("s0c",)), "a missing part comes before all sums"
    assert one.timeouts.next_deadline() == 24.0
    made.slice("s0c", piece(SCATTER, 0), vector(30))
    assert made.stalled() == AveragingStalled(9, 0, 2, ("s0b", "s0c"))
    made.slice("s0b", piece(GATHER, 1), vector(20))
    assert made.stalled() == AveragingStalled(9, 0, 2, ("s0c",))


def test_a_complete_round_is_not_stuck() -> None:
    _, made = averaging()
    made.exported(MINE.copy())
    receive(made)
    assert made.complete and made.stalled() is None


def test_a_stopped_round_awaits_nothing_and_its_result_stays() -> None:
    one, made = averaging()
    made.exported(MINE.copy())
    receive(made)
    made.stop()
    assert made.order is None and not made.complete and made.completed is not None
    made.begin(order(3))
    made.exported(MINE.copy())
    made.stop()
    assert one.timeouts.next_deadline() is None and made.stalled() is None
    made.begin(order(4))
    made.stop()
    assert one.timeouts.next_deadline() is None and not made.awaits(wanted(one, ExportGradient)[-1].number)


def test_four_averages_of_a_step_are_kept_and_the_newest_is_the_one_prepared() -> None:
    """A decision may name an earlier one than the newest."""
    one, made = averaging(begun=False)
    hashes = [whole_round(one, made, number, float(number)) for number in range(2, 6)]
    assert len(set(hashes)) == 4
    assert all(made.known(digest) is not None for digest in hashes)
    assert whole_round(one, made, 6, 2.0) == hashes[0]
    assert made.completed is not None and made.completed.digest == hashes[0], "made once more, it is the newest"
    last = whole_round(one, made, 7, 7.0)
    assert [made.known(digest) is not None for digest in (*hashes, last)] == [True, False, True, True, True]


def test_another_step_forgets_averages_and_keeps_its_own_slices() -> None:
    one, made = averaging(begun=False)
    digest = whole_round(one, made, 2, 0.0)

    def later(phase: AllReducePhase, chunk: int, values: Float32) -> None:
        made.slice("s0b", GradientSlice(STEP + 1, 11, 0, 2, phase, chunk), values)

    later(SCATTER, 0, vector(10, 20))
    made.slice("s0b", piece(GATHER, 1, 9), vector(33, 44))
    begin_next(one, made)
    assert made.known(digest) is None and made.completed is None and made.order is None
    made.slice("s0b", piece(GATHER, 1, 9), vector(33, 44))
    assert one.ignored["a slice of an earlier round"] == 1, "its stamp is of the step before"
    later(GATHER, 1, vector(33, 44))
    made.begin(StartAveraging(11, 0, 2, STEP + 1, {0: ("s0a", "s0b")}, {}))
    made.exported(MINE.copy())
    assert made.complete


def test_another_step_makes_room_for_its_own_slices() -> None:
    one, made = averaging(begun=False)
    for _ in range(4096):
        made.slice("s0b", piece(GATHER, 1), vector(33, 44))
    begin_next(one, made)
    for phase, chunk in ((SCATTER, 0), (GATHER, 1)):
        made.slice("s0b", GradientSlice(STEP + 1, 11, 0, 2, phase, chunk), vector(10, 20))
    assert one.ignored.total() == 0


def begin_next(one: StepContext, made: ReplicaRound) -> None:
    """The next step is decided."""
    before, one.paxos.decision = one.decision, replace(one.decision, step=STEP + 1, slot=one.decision.slot + 1)
    made.decided(DecisionChange(before, one.view, one.decision))
    made.slot_begun()


def test_a_replica_alone_sums_a_large_gradient_in_several_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arrays, "CHUNK", 1)
    one, made = averaging(begun=False)
    made.begin(order(group=("s0a",)))
    values = vector(*range(2 * MAX_AT_ONCE + 1))
    made.exported(values)
    for _ in range(2):
        assert not made.complete and wanted(one, GiveWay) == [GiveWay()]
        clear(one)
        made.resumed(Resumed())
    assert made.completed is not None and made.completed.average.tolist() == values.tolist()
    assert wanted(one, GiveWay) == []
    made.resumed(Resumed())
    assert made.complete


def test_slices_that_came_early_are_added_in_several_events(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arrays, "CHUNK", 1)
    one, made = averaging()
    count = 2 * (MAX_AT_ONCE + 1)
    for chunk in range(0, count, 2):
        made.slice("s0b", piece(SCATTER, chunk), vector(10))
    for chunk in range(1, count, 2):
        made.slice("s0b", piece(GATHER, chunk), vector(7))
    made.exported(vector(*[1] * count))
    events = 0
    while wanted(one, GiveWay):
        clear(one)
        made.resumed(Resumed())
        events += 1
    assert events == 2 and made.completed is not None
    assert made.completed.average.tolist() == [11, 7] * (count // 2)
