"""What the shards hold after a rollback, a move to another stage, or their loss."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from actors.steps.consensus.timeline import Returns
from actors.steps.recovery.transfer_messages import ChunkRequest, ChunkUnavailable, StateRequest, TransferKind
from actors.steps.shared import effects
from actors.steps.shared.events import Applied, CheckpointUnusable, ShardsLost, ShardsReady, StateRestored
from actors.steps.shared.hooks import DecisionChange
from tests.actors.steps.member.holder import Holder
from tests.actors.steps.recovery.giving import average_offer, give, update
from tests.actors.steps.support.parts import STEP, clear, mail, notes, wanted


def returned(held: int, rollbacks: Returns, before: Returns = (), *, state: Any = None, **fields: Any) -> Holder:
    """Return to the newest commit of `returns`; `state` does something to the participant before that."""
    one = Holder(held=held, **fields)
    if state is not None:
        state(one)
    clear(one.context)
    known = replace(one.context.decision, rollbacks=before)
    one.context.paxos.decision = replace(known, step=rollbacks[-1][1], rollbacks=rollbacks)
    one.context.everyone.decided(DecisionChange(known, one.context.view, one.context.decision))
    return one


def move(one: Holder) -> None:
    """A decision gives it another stage."""
    one.context.me = replace(one.context.me, stage=1)
    one.context.everyone.decided(DecisionChange(one.context.decision, one.context.view, one.context.decision, True))


def restarts(one: Holder) -> int:
    return len(wanted(one.context, effects.RestartShards))


def reports_when_the_slot_begins(one: Holder) -> bool:
    """Whether the leader gets one report, after all parts have taken the decision."""
    before = one.told
    one.context.everyone.slot_begun()
    return (before, one.told) == (0, 1)


@pytest.mark.parametrize(
    ("held", "rollbacks", "before", "stays"),
    [
        (3, ((5, 3),), (), True),
        (2, ((5, 3),), (), True),  # the averages that follow are fetched
        (-1, ((5, 3),), (), True),
        (-1, ((5, 0),), (), False),  # commit 0 is only in new shards
        (0, ((5, 0),), (), True),
        (4, ((5, 3),), (), False),
        (5, ((5, 3),), (), False),
        (4, ((9, 2), (5, 4)), ((9, 2),), True),  # commit 4 of timeline 1 is also commit 4 of timeline 2
        (
            3,
            ((9, 2), (5, 3)),
            (),
            False,
        ),  # this participant was away: it holds commit 3 of timeline 0, and that of timeline 1 counts
        (2, ((9, 2), (5, 3)), (), True),
    ],
)
def test_parameters_on_the_present_timeline_are_kept(
    held: int, rollbacks: Returns, before: Returns, stays: bool
) -> None:
    one = returned(held, rollbacks, before)
    if stays:
        assert (one.context.held.commit, restarts(one), one.told, notes(one.context)) == (held, 0, 0, [])
        assert one.context.out == [effects.Discard()]
    else:
        assert (one.context.held.commit, restarts(one)) == (-1, 1)
        assert not one.context.held.built and effects.Discard() not in one.context.out
        assert reports_when_the_slot_begins(one)


def applying(one: Holder) -> None:
    one.context.held.applying = update(STEP)


def restoring(one: Holder) -> None:
    one.context.held.restoring = True


def replaying(one: Holder) -> None:
    one.fetcher.seek()
    give(one.fetcher, "s0b", average_offer(3), update(3).average)


@pytest.mark.parametrize(("state", "held"), [(applying, 2), (restoring, -1), (replaying, 2)])
def test_shards_that_are_being_loaded_are_built_again_after_a_rollback(state: Any, held: int) -> None:
    """No one could say whether it came before or after the return."""
    one = returned(held, ((5, 3),), state=state)
    assert restarts(one) == 1 and one.context.held.commit == -1 and one.context.held.applying is None


def with_snapshots(one: Holder) -> None:
    one.context.saved.snapshots = frozenset({(0, 2), (0, 3)})


def test_on_a_cluster_the_same_shards_load_the_earlier_commit() -> None:
    one = returned(5, ((5, 3),), state=with_snapshots, is_supervised=True)
    one.context.everyone.slot_begun()
    assert one.context.held.built and not restarts(one)
    assert wanted(one.context, effects.LoadSnapshot) == [effects.LoadSnapshot(0, 3)]


def test_an_update_that_a_rollback_has_overtaken_ends_before_the_load_and_counts_for_nothing() -> None:
    def updating(one: Holder) -> None:
        with_snapshots(one)
        one.context.held.applying = update(4)

    one = returned(3, ((4, 3),), state=updating, is_supervised=True)
    one.context.everyone.slot_begun()
    assert not one.context.ready and not wanted(one.context, effects.LoadSnapshot)
    one.tell(Applied(3, "abandoned"))
    assert one.context.held.commit == -1
    assert wanted(one.context, effects.LoadSnapshot) == [effects.LoadSnapshot(0, 3)]


@pytest.mark.parametrize("late", [StateRestored(3, "abandoned"), CheckpointUnusable(0, 3, "gone")])
def test_a_second_rollback_ignores_the_answer_to_the_first_load(late: Any) -> None:
    one = returned(5, ((5, 3),), state=with_snapshots, is_supervised=True)
    one.context.everyone.slot_begun()
    first = one.context.decision
    one.context.paxos.decision = replace(first, step=2, rollbacks=(*first.rollbacks, (3, 2)))
    one.context.everyone.decided(DecisionChange(first, one.context.view, one.context.decision))
    one.context.everyone.slot_begun()
    one.tell(late)
    assert (one.context.held.commit, one.context.held.restoring) == (-1, True)
    one.tell(StateRestored(2, "right"))
    assert one.context.ready and not restarts(one)
    assert [load.commit for load in wanted(one.context, effects.LoadSnapshot)] == [3, 2]


def test_a_load_of_the_same_commit_on_an_abandoned_timeline_counts_for_nothing() -> None:
    one = returned(5, ((5, 3),), state=with_snapshots, is_supervised=True)
    one.context.everyone.slot_begun()
    first = one.context.decision
    # It has missed a return to commit 2, and the step that followed.
    one.context.paxos.decision = replace(first, rollbacks=(*first.rollbacks, (3, 2)))
    one.context.saved.snapshots |= {(2, 3)}
    one.context.everyone.decided(DecisionChange(first, one.context.view, one.context.decision))
    one.context.everyone.slot_begun()
    one.tell(StateRestored(3, "abandoned"))
    assert (one.context.held.commit, one.context.held.restoring) == (-1, True)
    one.tell(StateRestored(3, "right"))
    assert one.context.ready and one.context.held.parameter_hash == "right"
    assert [load.timeline for load in wanted(one.context, effects.LoadSnapshot)] == [0, 2]


@pytest.mark.parametrize("is_built", [True, False])
def test_shards_without_the_pretrained_weights_are_replaced_for_a_return_to_the_start(is_built: bool) -> None:
    def without_weights(one: Holder) -> None:
        one.context.held.initial = False

    one = returned(-1, ((STEP, 0),), state=without_weights, built=is_built, is_supervised=True)
    if not is_built:
        one.tell(ShardsReady("", 1, True, 3, 5, initial=False))
    assert restarts(one) == 1


def test_shards_that_are_being_built_are_not_built_twice() -> None:
    one = returned(-1, ((5, 3),), built=False)
    assert restarts(one) == 0


def test_after_a_rollback_fetched_and_provided_states_are_dropped() -> None:
    def fetching(one: Holder) -> None:
        one.fetcher.seek()
        one.fetcher.offer("s0b", average_offer(3))

    one = returned(2, ((5, 3),), state=fetching)
    assert one.context.timeouts.next_deadline() is None

    def giving(other: Holder) -> None:
        other.provider.applied(update(STEP))
        other.provider.on_request("s0b", StateRequest(STEP - 1, 0))

    other = returned(STEP, ((5, 3),), state=giving)
    clear(other.context)
    other.provider.on_chunk_request("s0b", ChunkRequest(TransferKind.AVERAGE, STEP, 0))
    assert len(mail(other.context, ChunkUnavailable)) == 1


def test_snapshots_of_an_abandoned_timeline_are_deleted() -> None:
    def kept(one: Holder) -> None:
        one.context.saved.snapshots = frozenset({(0, 2), (0, 4)})

    one = returned(2, ((5, 3),), state=kept)
    assert wanted(one.context, effects.DeleteSnapshot) == [effects.DeleteSnapshot(0, 4)]


@pytest.mark.parametrize(
    ("stored", "stays"), [((0, 3), True), ((0, 2), True), ((0, 4), False), ((1, 4), True), ((1, 3), False)]
)
def test_a_checkpoint_of_an_abandoned_timeline_does_not_count(stored: tuple[int, int], stays: bool) -> None:
    """Commit 4 of timeline 0 is abandoned, that of timeline 1 counts."""

    def known(one: Holder) -> None:
        one.context.saved.newest_checkpoint = stored

    one = returned(2, ((5, 3),), state=known)
    assert one.context.saved.newest_checkpoint == (stored if stays else (-1, -1))


def test_after_a_rollback_the_newest_checkpoint_is_that_of_the_decision() -> None:
    def known(one: Holder) -> None:
        one.context.saved.newest_checkpoint = (0, 4)
        one.context.paxos.decision = replace(one.context.decision, newest_checkpoint=(0, 3))

    assert returned(2, ((5, 3),), state=known).context.saved.newest_checkpoint == (0, 3)


def test_a_checkpoint_under_way_is_dropped_with_its_timeline_or_stage() -> None:
    def writing(one: Holder) -> None:
        one.context.timeouts.start(0.0, ("save",), "parts", "")

    assert returned(2, ((5, 3),), state=writing).context.timeouts.next_deadline() is None
    one = Holder(built=False, held=-1)
    writing(one)
    move(one)
    assert one.context.timeouts.next_deadline() is None


def test_another_stage_needs_other_shards_and_other_states() -> None:
    for held, built, losses in ((STEP, True, 1), (-1, True, 1), (-1, False, 0)):
        one = Holder(held=held, built=built)
        one.context.saved.snapshots = frozenset({(0, 2)})
        move(one)
        assert one.context.saved.snapshots == frozenset() and one.context.held.commit == -1
        assert notes(one.context).count("shards") == losses
        assert not one.context.held.built
        assert reports_when_the_slot_begins(one)


def test_shards_that_are_lost_restore_nothing() -> None:
    one = Holder(held=-1, first_commit=STEP, resumed_timeline=0)
    one.changed()
    one.tell(ShardsLost("killed"))
    assert not one.context.held.restoring and one.context.timeouts.next_deadline() is None
