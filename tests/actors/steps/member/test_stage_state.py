"""What the shards hold: only the decided average is applied, and what is missing is restored or fetched."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.consensus.decision import UnusableCheckpoint
from actors.steps.consensus.membership_messages import AdmissionRequest, StateAttestation
from actors.steps.consensus.paxos import PaxosInstance
from actors.steps.recovery.checkpoint_messages import PartWritten
from actors.steps.recovery.transfer_messages import (
    ChunkRequest,
    ChunkUnavailable,
    StateChunk,
    StateMismatch,
    StateOffer,
    StateRequest,
    TransferKind,
)
from actors.steps.shared import effects
from actors.steps.shared.events import (
    Applied,
    CheckpointUnusable,
    ShardsLost,
    ShardsReady,
    SnapshotsListed,
    StateLoaded,
    StateRestored,
)
from tests.actors.steps.member.holder import NEXT, Holder, applies
from tests.actors.steps.recovery.giving import STATE, average_offer, exported, give, state_offer, update
from tests.actors.steps.recovery.saver import record
from tests.actors.steps.support.parts import STEP, clear, forward, jobs, mail, notes, wanted, way

READY = ShardsReady("built", 10, True, gradient_length=3, state_length=5)


def test_the_average_whose_hash_was_decided_is_applied_with_the_decided_factor() -> None:
    one = Holder()
    digest = one.average(7)
    one.average(8)  # a later round
    one.decide({0: digest, 1: "of the other stage"})
    assert applies(one.context) == [(STEP, [7], 0.25)]
    assert one.context.held.applying is not None and one.context.held.applying.commit == NEXT
    assert one.context.timeouts.is_running(("apply",)) and effects.Discard() not in one.context.out
    assert one.context.held.commit == STEP, "until the shards say so"


@pytest.mark.parametrize("averages", [{0: "another"}, {1: "mine"}, {}], ids=["another", "of another stage", "none"])
def test_an_average_that_was_not_decided_is_never_applied(averages: dict[int, str]) -> None:
    one = Holder()
    digest = one.average(7)
    one.decide({stage: digest if what == "mine" else what for stage, what in averages.items()})
    assert applies(one.context) == [] and one.context.held.applying is None
    assert effects.Discard() in one.context.out, "what was counted is of a step that is over"


@pytest.mark.parametrize("held", [-1, STEP - 1, NEXT])
def test_an_average_is_applied_only_to_the_parameters_of_its_step(held: int) -> None:
    one = Holder(held=held)
    one.decide({0: one.average(7)})
    assert applies(one.context) == []


def test_an_update_that_is_under_way_is_left_alone() -> None:
    one = Holder()
    one.context.held.applying = update(STEP)
    one.decide({0: one.average(7)})
    assert applies(one.context) == [] and effects.Discard() not in one.context.out


def test_shards_that_are_not_built_have_nothing_to_discard() -> None:
    one = Holder(built=False, held=-1)
    one.decide({})
    assert one.context.out == []


def test_an_applied_update_is_offered_to_followers_and_lets_the_step_begin() -> None:
    one = Holder(snapshot_interval=NEXT)
    one.provider.on_request("s0b", StateRequest(STEP, NEXT))
    one.decide({0: one.average(7)})
    clear(one.context)
    one.tell(Applied(STEP, "new"))
    assert (one.context.held.commit, one.context.held.parameter_hash, one.context.held.applying) == (NEXT, "new", None)
    assert not one.context.timeouts.is_running(("apply",))
    assert [offer.commit for _, offer in mail(one.context, StateOffer)] == [NEXT]
    assert wanted(one.context, effects.SaveSnapshot) == [effects.SaveSnapshot(0, NEXT)]
    assert one.replayed == 1 and one.told == 0


def test_an_update_of_another_commit_than_the_one_under_way_is_not_held() -> None:
    one = Holder()
    one.decide({0: one.average(7)})
    one.tell(Applied(STEP - 1, "new"))
    assert one.context.held.commit == STEP and one.context.held.applying is not None and one.replayed == 0
    idle = Holder()
    idle.tell(Applied(STEP, "new"))
    assert idle.context.held.commit == STEP and idle.replayed == 0


def test_a_replica_that_the_plan_leaves_out_reports_that_it_holds_the_step() -> None:
    one = Holder()
    one.context.plan.workers -= {"s0a"}
    one.changed()
    assert one.told == 1


def test_built_shards_hold_commit_0_if_the_run_begins_without_a_checkpoint() -> None:
    one = Holder(held=-1, built=False, decided={"step": 0})
    one.tell(READY)
    assert (one.context.held.commit, one.context.held.parameter_hash, one.told) == (0, "built", 1)
    assert (one.context.held.built, one.fetcher.state_length, one.fetcher.gradient_length) == (True, 5, 3)
    assert one.replayed == 1
    later = Holder(held=-1, built=False, decided={"step": 0}, resumed_timeline=0)
    later.tell(READY)
    assert later.context.held.commit == -1 and later.told == 1
    assert wanted(later.context, effects.FetchCheckpoint) == [effects.FetchCheckpoint(0, 0, True)]


def test_a_participant_with_another_corpus_reports_it() -> None:
    one = Holder(held=-1, built=False)
    one.tell(replace(READY, data_ok=False))
    assert not one.context.held.data_ok and notes(one.context) == ["data"]
    clear(one.context)
    one.tell(READY)
    assert one.context.held.data_ok and notes(one.context) == []


def test_missing_parameters_are_restored_from_disk_or_else_fetched() -> None:
    for kept, wants in (({(0, STEP)}, 0), ({(0, 1)}, 1)):
        one = Holder(held=-1)
        one.context.saved.snapshots = frozenset(kept)
        one.changed()
        assert len(mail(one.context, StateRequest)) == wants
        assert len(wanted(one.context, effects.LoadSnapshot)) == 1 - wants


def test_nothing_is_restored_while_something_else_is_loaded_or_applied() -> None:
    one = Holder(held=STEP - 1)
    one.context.saved.snapshots = frozenset({(0, STEP)})
    one.fetcher.seek()
    give(one.fetcher, "s0b", average_offer(STEP), update(STEP).average)
    one.changed()
    assert wanted(one.context, effects.LoadSnapshot) == []
    other = Holder(held=STEP - 1)
    other.context.saved.snapshots = frozenset({(0, STEP)})
    other.context.held.applying = update(STEP)
    other.changed()
    assert other.context.out == []


def test_a_state_from_the_disk_or_a_replica_lets_the_step_begin() -> None:
    restored = Holder(held=-1)
    restored.context.saved.snapshots = frozenset({(0, STEP)})
    restored.changed()
    restored.provider.on_request("s0b", StateRequest(-1, 0))
    restored.tell(StateRestored(STEP, "hash"))
    assert (restored.context.held.commit, restored.replayed) == (STEP, 1)
    assert wanted(restored.context, effects.ExportState) == [effects.ExportState(STEP)], "others asked for it"
    replayed = Holder(held=STEP - 1)
    replayed.changed()
    give(replayed.fetcher, "s0b", average_offer(STEP), update(STEP).average)
    replayed.tell(Applied(STEP - 1, "hash"))
    assert (replayed.context.held.commit, replayed.replayed) == (STEP, 1)


def test_a_state_from_a_replica_lets_the_step_begin_and_ends_the_search() -> None:
    one = Holder(held=-1)
    one.changed()
    give(one.fetcher, "s0b", state_offer(), STATE)
    assert one.context.timeouts.is_running(("catchup",))
    one.tell(StateLoaded(STEP, "hash"))
    assert (one.context.held.commit, one.context.held.parameter_hash, one.replayed) == (STEP, "hash", 1)
    assert one.context.timeouts.next_deadline() is None


def test_a_checkpoint_begins_when_the_commit_is_held_and_its_part_is_lost_with_the_shards() -> None:
    one = Holder(checkpoint_interval=NEXT)
    one.decide({0: one.average(7)}, record=record(NEXT))
    one.tell(Applied(STEP, "new"))
    assert wanted(one.context, effects.SavePart) == [effects.SavePart(0, NEXT, 0, 2)]
    one.tell(ShardsLost("killed"))
    assert PartWritten(0, NEXT, 0, 0, b"") in [word for _, word in mail(one.context, PartWritten)]


def test_a_participant_without_a_vote_asks_for_one_while_it_fetches() -> None:
    one = Holder(held=-1)
    one.context.paxos = PaxosInstance("s0a", 2, one.context.decision)
    one.changed()
    assert len(mail(one.context, AdmissionRequest)) == 3 and len(mail(one.context, StateRequest)) == 1


def test_lost_shards_stop_all_their_timers_and_hold_nothing() -> None:
    one = Holder()
    one.provider.on_request("s0b", StateRequest(-1, 0))
    one.tell(exported())
    one.worker.counted[4] = 0.5
    digest = one.average(7)
    one.decide({0: digest})
    clear(one.context)
    one.tell(ShardsLost("killed"))
    assert (one.context.held.commit, one.context.held.applying, one.worker.counted) == (-1, None, {})
    assert one.context.timeouts.next_deadline() is None and one.averaging.known(digest) is None
    assert (one.context.held.built, notes(one.context), one.told) == (False, ["shards"], 1)
    one.provider.on_chunk_request("s0b", ChunkRequest(TransferKind.STATE, STEP, 0))
    assert len(mail(one.context, ChunkUnavailable)) == 1
    one.worker.forward("s0a", forward(1, 0, way("s0a", "s1a", plan=(9, 0, 2))), ("in",))
    assert len(jobs(one.context)) == 1


def test_wrong_parameters_are_dropped_with_the_gradients_counted_on_them() -> None:
    one = Holder()
    one.worker.forward("s0b", forward(1, 0, way("s0a", "s1a", plan=(9, 0, 2))), ("in",))
    clear(one.context)
    one.hear("s0b", StateMismatch(STEP, "parameters"))
    assert one.context.held.commit == STEP and one.told == 0, "the leader has to say it"
    one.hear("s1a", StateMismatch(STEP, "parameters"))
    assert one.context.held.commit == -1 and one.told == 1
    assert effects.Discard() in one.context.out and one.context.timeouts.next_deadline() is not None


def test_messages_about_states_reach_provider_and_fetcher() -> None:
    one = Holder()
    one.hear("s0b", StateRequest(-1, 0))
    assert wanted(one.context, effects.ExportState) == [effects.ExportState(STEP)]
    one.hear("s0b", ChunkRequest(TransferKind.STATE, 1, 0))
    assert mail(one.context, ChunkUnavailable) == [("s0b", ChunkUnavailable(TransferKind.STATE, 1))]
    other = Holder(held=STEP - 1)
    offer, values = average_offer(STEP), update(STEP).average
    other.hear("s0b", offer)
    assert len(mail(other.context, ChunkRequest)) == 2
    other.hear("s0b", ChunkUnavailable(TransferKind.AVERAGE, STEP))
    assert len(mail(other.context, StateRequest)) == 1
    other.hear("s0b", offer)
    for number in range(2):
        other.hear("s0b", StateChunk(TransferKind.AVERAGE, STEP, number), values[2 * number : 2 * number + 2])
    assert applies(other.context) == [(STEP - 1, [3, 0, 3], 0.5)]


def test_a_state_that_disk_or_store_lacks_is_reported_and_fetched() -> None:
    one = Holder(held=-1)
    one.context.saved.snapshots = frozenset({(0, STEP)})
    one.changed()
    assert one.told == 1 and mail(one.context, StateRequest) == []
    one.tell(SnapshotsListed(frozenset()))
    assert one.told == 2 and len(mail(one.context, StateRequest)) == 1
    ready = Holder()
    ready.tell(SnapshotsListed(frozenset({(0, STEP)})))
    assert ready.told == 0 and ready.context.saved.snapshots == {(0, STEP)}
    store = Holder(held=-1, first_commit=STEP, resumed_timeline=0)
    store.tell(CheckpointUnusable(0, STEP, "torn"))
    assert (
        store.told == 1
        and len(mail(store.context, StateRequest)) == 1
        and store.context.saved.unusable_checkpoints == {(0, STEP): UnusableCheckpoint("torn")}
    )


def test_a_replica_attests_joiners_once_it_holds_the_step() -> None:
    one = Holder(held=-1)
    report = replace(one.self_report.report(), commit=STEP, parameter_hash="parameters")
    one.hear("new", AdmissionRequest(9, "NEW", 0, report))
    assert mail(one.context, StateAttestation) == []
    one.context.held.commit = STEP
    one.changed()
    assert [to for to, _ in mail(one.context, StateAttestation)] == ["s1a"]


def test_if_voters_may_lie_two_leaders_have_to_say_that_the_parameters_differ() -> None:
    one = Holder(decided={"liars": 1})
    for _ in range(2):
        one.hear("s1a", StateMismatch(STEP, "parameters"))
    assert one.context.held.commit == STEP
    while one.context.leader.peer_id != "s1b":
        one.context.paxos.promised += 1
    one.hear("s1b", StateMismatch(STEP, "parameters"))
    assert one.context.held.commit == -1
