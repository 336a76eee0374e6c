"""What one faulty contributor costs an open run, with flowing rounds and without them."""

from __future__ import annotations

from dataclasses import replace
from itertools import groupby

import pytest

from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.checks.messages import Dispute
from actors.steps.consensus.leader_messages import AveragingStalled, ReadyToCommit, ReportUpdate
from actors.steps.open_run.wire.messages import PassLog, SlicesLate
from actors.steps.pipeline.messages import Forward, MicrobatchLate, NotFiniteReceived
from actors.steps.shared import effects
from actors.steps.shared.faults import Fault
from actors.steps.shared.setup import ConsensusConfig
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.suspensions import suspensions_in
from sharding.config import AveragingConfig
from tests.worlds.steps.open_world import OpenStepWorld

pytestmark = pytest.mark.slow
HOMES = {"c0", "c1", "c2", "c3"}
both_kinds = pytest.mark.parametrize("flowing", [True, False], ids=["flowing", "exact"])


class Crowd(OpenStepWorld):
    """A founder and four homes have the first of two stages. `bug` returns what `c0` sends in place of a message."""

    def __init__(self, flowing=True, last_stage=1, **changes):
        self.bug = None
        self.events = []
        averaging = AveragingConfig(3 if flowing else 2, growth=0, flowing=flowing)
        settings = {"num_microbatches": 10, "validate_every": 0, "compute_s": 0.2} | changes
        super().__init__(1, [1, last_stage], averaging=averaging, **settings)
        self.next_round()
        self.contribute(4)
        self.until(lambda: workers(self.rounds[-1][1].record) >= HOMES)
        self.clean = self.next_round()
        self.home = self.named("c0")
        self.events.clear()

    def perform(self, node, effect):
        if isinstance(effect, effects.Notify):
            self.events.append((node.name, effect.event))
        is_changed = self.bug and isinstance(effect, effects.Send) and node is self.home
        for changed in self.bug(effect) if is_changed else [effect]:
            super().perform(node, changed)

    def play(self, rounds):
        return [self.next_round() for _ in range(rounds)]

    def peer(self, name):
        return self.named(name).peer

    def to_leader(self, message):
        return effects.Send(self.home.core.context.leader.peer_id, message)

    def told(self, kind, listener=None):
        return [event.sentence for name, event in self.events if event.kind == kind and listener in (None, name)]


def workers(record):
    return {name for name, indices in record.work.items() if indices}


def with_fields(kind, **fields):
    return lambda send: [replace(send, message=replace(send.message, **fields)) if type(send.message) is kind else send]


def without(kind):
    return lambda send: [] if type(send.message) is kind else [send]


def naming_unreachable(world, *names):
    """It reports before its first microbatch of each round, and before each average."""
    reported = set()

    def bug(send):
        context = world.home.core.context
        sends = [send]
        if type(send.message) is Forward and context.step not in reported:
            reported.add(context.step)
            context.everyone.corpus_changed()
        if type(send.message) is ReportUpdate:
            report = replace(send.message.report, unreachable=tuple(map(world.peer, names)))
            sends = with_fields(ReportUpdate, report=report)(send)
        return sends

    return bug


def assert_harms_only_itself(world, fault, free_rounds=2):
    """Return all records, once `c0` is suspended and the others work as fast as before."""
    records = world.play(free_rounds + 3)
    assert all(workers(record) >= HOMES - {"c0"} for record in records)
    assert {entry.name for record in records for entry in record.faults} == {"c0"}
    assert suspensions_in(records[-1])["c0"].fault is fault
    for record in records[-2:]:
        assert "c0" not in workers(record)
        assert record.seconds < 1.3 * world.clean.seconds and not record.dropped_tokens
    assert any(fault.value in text and fault.rule.advice in text for text in world.told("left-out", "c0"))
    return records


def test_a_wrong_hash_repeats_no_flowing_average_and_is_proven_in_the_next_round():
    world = Crowd()
    world.bug = with_fields(ReadyToCommit, average_hash="wrong")
    first, *_ = assert_harms_only_itself(world, Fault.WRONG_AVERAGE)
    assert "c0" in workers(first) and not first.dropped_tokens
    assert not world.told("averaging")


def test_a_wrong_hash_suspends_without_flowing_rounds():
    world = Crowd(flowing=False)
    world.bug = with_fields(ReadyToCommit, average_hash="wrong")
    assert_harms_only_itself(world, Fault.WRONG_AVERAGE)


def test_an_owner_that_gives_one_home_other_sums_loses_its_chunks_and_that_home_nothing():
    world = Crowd(gradient_layouts=())

    def bug(send):
        is_sum = type(send.message) is GradientSlice and send.message.phase is AllReducePhase.GATHER
        return [replace(send, payload=(send.payload[0] * 1.01,)) if is_sum and send.to == world.peer("c1") else send]

    world.bug = bug
    records = world.play(4)
    assert all("c1" in workers(record) and not suspensions_in(record) for record in records)
    assert all(record.seconds < 1.3 * world.clean.seconds for record in records[2:])


def test_a_missing_log_suspends_for_longer_each_time_also_under_a_new_leader():
    world = Crowd()
    world.bug = without(PassLog)
    records = assert_harms_only_itself(world, Fault.NO_LOG)
    world.fault("kill", world.leader, 3.0)
    records += world.play(7)
    lengths = [suspensions_in(record)["c0"].rounds for record in records if "c0" in suspensions_in(record)]
    assert [rounds for rounds, _ in groupby(lengths)] == [7, 14]


@both_kinds
def test_a_refused_report_suspends(flowing):
    world = Crowd(flowing)
    world.bug = with_fields(ReadyToCommit, tokens_per_s=-1.0)
    *_, record = world.play(4)
    assert suspensions_in(record).keys() == {"c0"} and record.seconds < 1.3 * world.clean.seconds


@both_kinds
@pytest.mark.parametrize("victim", ["c1", "s0r0"])
def test_who_alone_cannot_reach_a_member_gives_way(flowing, victim):
    world = Crowd(flowing)
    world.bug = naming_unreachable(world, victim)
    assert_harms_only_itself(world, Fault.UNCONFIRMED)
    assert all("without c0" in text for text in world.told("excluded"))


@both_kinds
def test_a_link_to_another_stage_is_avoided_on_one_word_and_is_no_fault(flowing):
    world = Crowd(flowing, last_stage=2)
    world.bug = naming_unreachable(world, "s1r1")
    assert not any(record.faults for record in world.play(3))


@both_kinds
def test_of_two_homes_with_a_broken_link_one_goes_on(flowing):
    world = Crowd(flowing)
    world.network.partition([world.peer("c0")], [world.peer("c1")])
    world.peers.review()
    records = world.play(4)
    assert all(len(workers(record) & HOMES) == 3 for record in records[1:])
    assert not any(map(suspensions_in, records))


@both_kinds
def test_a_false_stall_counts_against_its_sender(flowing):
    world = Crowd(flowing)

    def bug(send):
        message = send.message
        if type(message) is not ReadyToCommit:
            return [send]
        return [world.to_leader(AveragingStalled(message.slot, message.ballot, message.number, (world.peer("c1"),)))]

    world.bug = bug
    records = world.play(5)
    assert all("c1" in workers(record) for record in records)
    assert {entry.name for record in records for entry in record.faults} == {"c0"}
    assert "c0" not in workers(records[-1])


def test_an_owner_that_blames_another_for_its_late_sums_does_not_take_it_along():
    world = Crowd()

    def bug(send):
        message = send.message
        if type(message) is SlicesLate:
            return []
        if type(message) is not GradientSlice:
            return [send]
        attempt = (message.slot, message.ballot, message.number)
        return [world.to_leader(SlicesLate(message.step_id, attempt, (world.peer("c1"),)))]

    world.bug = bug
    records = world.play(4)
    assert all("c1" in workers(record) and "c0" not in workers(record) for record in records)
    assert {entry.name for record in records for entry in record.faults} == {"c0"}


@pytest.mark.parametrize(("flowing", "kind"), [(False, "late"), (False, "nan"), (True, "nan")])
def test_a_complaint_about_a_neighbour_that_nobody_shares_counts_against_its_sender(flowing, kind):
    world = Crowd(flowing)
    complained = set()

    def bug(send):
        message = send.message
        is_first = type(message) is Forward and message.stage == 1 and message.step_id not in complained
        if not is_first or message.purpose is not Purpose.TRAIN:
            return [send]
        complained.add(message.step_id)
        if kind == "late":
            complaint = MicrobatchLate(message.step_id, message.index, message.purpose, message.route, send.to)
        else:
            complaint = NotFiniteReceived(message.step_id, len(complained), send.to, message.purpose, message.index)
        return [world.to_leader(complaint), send]

    world.bug = bug
    records = world.play(3)
    assert {(entry.name, entry.fault) for record in records for entry in record.faults} == {("c0", "UNCONFIRMED")}
    assert all(workers(record) >= HOMES - {"c0"} for record in records) and not world.told("not-finite")


def test_a_dispute_names_members_only_if_a_founder_or_two_people_report_it():
    world = Crowd(consensus=ConsensusConfig(check_share=0.01))
    founder = world.named("s1r0")

    def dispute(sender, subject, twin):
        message = Dispute(world.peer(subject), (world.peer(twin),))
        world.perform(world.named(sender), effects.Send(founder.peer, message))
        world.run(0.5)
        context = founder.core.context
        return {
            context.name(peer): tuple(map(context.name, twins)) for peer, (_, twins) in context.checks.disputes.items()
        }

    assert not dispute("c0", "c1", "s0r0") and not dispute("c0", "c1", "s0r0")
    assert not dispute("c0", "s0r0", "c1") and not dispute("c2", "s0r0", "c1")
    assert not world.told("work-disputed")
    assert dispute("c2", "c1", "c3") == {"c1": ("c2",)}, "a name that only one of them gives is left out"
    assert dispute("s0r0", "c3", "c2")["c3"] == ("c2",)


def test_a_card_that_all_but_stops_is_waited_for_once():
    world = Crowd(num_microbatches=40)
    world.run(world.clean.work_seconds / 4)
    world.fault("slow", world.home, 1e4, 100.0)
    record = world.next_round()
    assert "c0" not in workers(record)
    assert "do not come back" in world.told("left-out", "c0")[0] and not world.told("averaging")
    assert (
        record.seconds - record.work_seconds < world.setup.heartbeat_s + world.clean.seconds - world.clean.work_seconds
    )


def test_a_home_that_wastes_its_uplink_on_repeated_slices_is_suspended():
    world = Crowd(smallest_chunk=1)

    def bug(send):
        if type(send.message) is not GradientSlice:
            return [send]
        if send.message.phase is AllReducePhase.SCATTER:
            return [send] * 5
        world.kernel.after(world.setup.grace_s / 2, OpenStepWorld.perform, world, world.home, send)
        return []

    world.bug = bug
    assert "c0" in {entry.name for record in world.play(2) for entry in record.faults}


@pytest.mark.parametrize("bad_rounds", [3, pytest.param(30, marks=pytest.mark.large)])
def test_a_home_with_a_bad_night_is_back_within_ten_rounds(bad_rounds):
    world = Crowd(num_microbatches=5)
    world.bug = lambda send: [] if type(send.message) in (Forward, GradientSlice) else [send]
    assert any(map(suspensions_in, world.play(bad_rounds)))
    world.bug = None
    assert any("c0" in workers(world.next_round()) for _ in range(10))
    assert all("c0" in workers(record) for record in world.play(3))
