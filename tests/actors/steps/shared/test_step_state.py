"""What the parts of the protocol share: receivers of work, step ids and timelines, missing votes."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from actors.run_events.participant import LeaveAnnounced
from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.consensus.membership_messages import Abort
from actors.steps.consensus.planned_route import RouteTable
from actors.steps.recovery.transfer_messages import ChunkUnavailable, TransferKind
from actors.steps.shared.effects import Failed, Notify, Send
from actors.steps.shared.setup import StepSetup
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.timers import AdaptiveTimeouts
from sharding.config import AveragingConfig
from sharding.train_config import LostStagePolicy
from tests.actors.steps.support.parts import SETUP, STEP, context, voters, wanted, way
from tests.worlds.steps.setups import changed_setup

MESSAGE = ChunkUnavailable(TransferKind.STATE, 1)
TIMELINE = 1 << 32


@pytest.mark.parametrize(
    ("step", "rollbacks", "step_id"),
    [
        (5, (), 5),
        (0, (), 0),
        (-1, (), 0),  # no decision is known
        (3, ((9, 2),), TIMELINE + 3),
        (3, ((9, 2), (9, 3)), 2 * TIMELINE + 3),
    ],
)
def test_a_step_id_is_above_those_of_all_earlier_timelines(step: int, rollbacks: Any, step_id: int) -> None:
    assert context(decided={"step": step, "rollbacks": rollbacks}).step_id == step_id


def test_work_can_begin_when_the_shards_hold_what_the_step_needs() -> None:
    one = context()
    for held, ready in ((-1, False), (STEP - 1, False), (STEP, True), (STEP + 1, False)):
        one.held.commit = held
        assert one.ready is ready


def test_snapshots_count_if_they_are_of_the_present_timeline() -> None:
    """After a rollback from 9 to 2, commits from 3 on are of timeline 1."""
    one = context(decided={"rollbacks": ((9, 2),)})
    one.saved.snapshots = frozenset({(0, 1), (0, 2), (0, 4), (1, 5), (1, 2), (1, 3)})
    assert one.rollback_candidates == (1, 2, 3, 5)


@pytest.mark.parametrize(
    ("place", "rollbacks", "timeline", "may"),
    [
        ((0, 0), (), 0, True),
        ((0, STEP + 1), (), 0, True),  # of a decision that has not come yet
        ((0, STEP + 2), (), 0, False),
        ((0, -1), (), 0, False),
        ((1, 1), (), 0, False),
        ((4, 1), (), 4, True),
        ((0, 1), (), 4, False),  # of an earlier run in the same store
        ((4, 2), ((9, 2),), 4, True),
        ((4, 3), ((9, 2),), 4, False),
        ((5, 3), ((9, 2),), 4, True),
        ((5, 2), ((9, 2),), 4, False),
    ],
)
def test_a_checkpoint_can_exist_on_the_present_timeline_up_to_the_next_commit(
    place: tuple[int, int], rollbacks: Any, timeline: int, may: bool
) -> None:
    one = context(decided={"rollbacks": rollbacks}, first_timeline=timeline)
    assert one.may_exist(place) is may


def test_with_local_steps_the_next_commit_is_a_round_ahead() -> None:
    one = context(averaging=AveragingConfig(interval=4, growth=0.0), steps=100)
    assert one.may_exist((0, STEP + 4))
    assert not one.may_exist((0, STEP + 5))


def test_routes_arrive_as_they_were_sent() -> None:
    routes = {
        (Purpose.TRAIN, 3): way("s0a", "s1b", origin="s1a"),
        (Purpose.VALIDATE, 3): way("s0b", "s1a", plan=(9, 1, 7)),
    }
    one = context(validate_every=1, validation_microbatches=4)
    table = one.route_table(routes)
    assert table == RouteTable({3: (9, 0, 1, 2, 0, 3)}, {3: (9, 1, 7, 0, 1, 2)})
    one.adopt_plan((9, 1, 7), table)
    assert (one.plan.last_plan, one.plan.routes) == ((9, 1, 7), routes)
    one.adopt_plan((9, 1, 6), RouteTable())
    assert one.plan.routes == routes, "an older plan changes nothing"
    for other in (
        context(validate_every=0, validation_microbatches=4),
        context(validate_every=1, validation_microbatches=3),
    ):
        other.adopt_plan((9, 1, 7), table)
        assert list(other.plan.routes) == [(Purpose.TRAIN, 3)], "the run has no such validation"


def test_a_member_that_has_left_the_view_is_missing_in_a_route() -> None:
    one = context()
    one.adopt_plan((9, 0, 2), one.route_table({(Purpose.TRAIN, 3): way("gone", "s1b")}))
    assert one.plan.routes == {(Purpose.TRAIN, 3): way("", "s1b")}


@pytest.mark.parametrize(
    ("spares", "able", "at_work"),
    [
        ((), ["s0a", "s0b", "s1a"], ["s0a", "s0b", "s1a"]),
        (("s0b",), ["s0a", "s0b", "s1a"], ["s0a", "s1a"]),
        (("s0b",), ["s0b", "s1a"], ["s0b", "s1a"]),  # no other serves its stage
        (("s0a", "s0b"), ["s0a", "s0b", "s1a"], ["s0a", "s0b", "s1a"]),
        (("s1a",), ["s0a", "s1a"], ["s0a", "s1a"]),
        (("s0b", "s1a"), ["s1a", "s0b", "s0a"], ["s1a", "s0a"]),
    ],
)
def test_spares_work_where_no_other_serves_their_stage(
    spares: tuple[str, ...], able: list[str], at_work: list[str]
) -> None:
    assert context(decided={"spares": spares}).without_idle_spares(able) == at_work


def living(layout: tuple[int, ...] = (3, 2), number: int = 1) -> StepContext:
    """A view of five whose members can all be reached."""
    one = context("s0a", layout)
    one.paxos.view = CommittedView(number, voters(*layout))
    return one


@pytest.mark.parametrize(
    ("gone", "majority"), [((), True), (("s0b", "s1a"), True), (("s0b", "s1a", "s1b"), False)], ids=str
)
def test_a_majority_of_five_is_three(gone: tuple[str, ...], majority: bool) -> None:
    one = living()
    one.peers.reachable -= set(gone)
    assert one.lost_votes() == dict.fromkeys(gone, "cannot be reached")
    assert one.has_quorum is majority


def test_a_member_with_another_generation_has_lost_its_vote() -> None:
    one = living()
    one.peers.generations = {"s0b": 2, "s1a": 1, "s0c": 0, "stranger": 9}
    assert one.restarted_voters() == {"s0b"}
    assert one.lost_votes() == {"s0b": "restarted, and has lost its saved decisions"}
    one.peers.reachable -= {"s0b"}
    assert list(one.lost_votes().values()) == ["restarted, and has lost its saved decisions"]


def test_no_generation_is_known_in_view_0() -> None:
    one = living(number=0)
    one.peers.generations = {"s0b": 2}
    assert one.restarted_voters() == set() and one.lost_votes() == {}


def test_votes_that_the_owner_has_removed_are_not_missing() -> None:
    """Of five votes two are removed: two of three decide."""
    one = living()
    one.paxos.view = replace(one.view, removed=frozenset({"s1a", "s1b"}))
    one.peers.reachable -= {"s1a", "s1b"}
    assert one.lost_votes() == {} and one.has_quorum
    one.peers.reachable -= {"s0b"}
    assert one.has_quorum
    one.peers.reachable -= {"s0c"}
    assert not one.has_quorum


def test_a_pause_says_whose_votes_are_missing_and_why() -> None:
    one = living()
    one.peers.reachable -= {"s1b", "s1a"}
    one.peers.generations = {"s0c": 2}
    assert one.why_no_quorum() == (
        "2 of 5 participants are here, and 3 must agree (S0C restarted, and has lost its saved decisions; "
        "S1A, S1B cannot be reached)"
    )


def test_names_are_listed_in_order() -> None:
    one = living((3,))
    one.paxos.view = CommittedView(1, (Voter("a", 1, "Z", 0), Voter("b", 1, "Y", 0), Voter("c", 1, "X", 0)))
    assert one.why_no_quorum() == "0 of 3 participants are here, and 2 must agree (X, Y, Z cannot be reached)"


def test_a_process_begins_with_nothing() -> None:
    one = StepContext(SETUP, voters(1)[0], context().paxos, context().proofs, AdaptiveTimeouts(1.0))
    assert (one.held.commit, one.held.parameter_hash, one.held.applying, one.held.restoring, one.held.data_ok) == (
        -1,
        "",
        None,
        False,
        False,
    )
    assert (
        one.plan.last_order == one.plan.last_plan == (0, 0, 0)
        and one.plan.routes == {}
        and one.plan.workers == frozenset()
    )
    assert (
        one.saved.newest_checkpoint == one.saved.failed_checkpoint == (-1, -1)
        and one.saved.snapshots == frozenset()
        and one.saved.listed_checkpoints == ()
    )
    assert (
        one.now,
        one.times.decided_at,
        one.times.changed_step,
        one.times.changed_at,
        one.process.restart_count,
        one.process.memory,
    ) == (
        0,
        0,
        0,
        0,
        0,
        0,
    )
    assert not (
        one.finished or one.process.spare or one.process.leaving or one.failed or one.peers.reachable or one.peers.gone
    )


def test_settings_that_are_not_given_are_off() -> None:
    plain = StepSetup(
        steps=10,
        tokens_per_microbatch=100,
        max_in_flight=4,
        learning_rate=lambda step: 0.1,
        config_hash="same",
        min_timeout_s=2.0,
    )
    assert (
        plain.train.local_snapshot_interval,
        plain.checkpoint_interval,
        plain.first_commit,
        plain.first_timeline,
        plain.resumed_timeline,
    ) == (0, 0, 0, 0, -1)
    assert (plain.layout.max_model_share, plain.layout.rebalance, plain.smallest_chunk, plain.heartbeat_s) == (
        1.0,
        True,
        65536,
        2.0,
    )


def test_messages_to_the_participant_itself_are_handled_within_the_event() -> None:
    one = context()
    one.send("s0a", MESSAGE, ("mine",))
    one.send("s0b", MESSAGE, ("theirs",))
    assert one.inbox == [(MESSAGE, ("mine",))]
    assert one.out == [Send("s0b", MESSAGE, ("theirs",))]


def test_a_message_to_the_members_reaches_only_them() -> None:
    one = context()
    one.peers.reachable = {"s0a", "s1a", "joiner"}
    one.send_members(MESSAGE)
    assert [send.to for send in wanted(one, Send)] == ["s1a"] and len(one.inbox) == 1


def test_the_end_of_the_run_is_sent_to_all_once() -> None:
    one = context()
    one.peers.reachable = {"s0a", "s0b", "joiner"}
    one.timeouts.after(0.0, "key", 5.0, "")
    one.send("s0a", MESSAGE)
    one.fail("broken", stopped=True)
    one.fail("again")
    told = [Send(peer, Abort("broken", True)) for peer in ("joiner", "s0b", "s1a", "s1b")]
    assert one.out == [*told, Failed("broken", True)], "also to those who cannot be reached just now"
    assert (one.failed, one.inbox, one.timeouts.next_deadline()) == ("broken", [], None)


def test_a_participant_that_receives_the_end_does_not_pass_it_on() -> None:
    one = context()
    one.fail("broken", tell=False)
    assert one.out == [Failed("broken", False)]


def test_peers_are_named_by_name_and_stage() -> None:
    one = context()
    assert (one.named("s1a"), one.name("s1a")) == ("S1A (stage 1)", "S1A")
    assert (one.named("0123456789abcdef"), one.name("0123456789abcdef")) == ("peer 0123456789ab", "0123456789ab")
    assert one.names(["s1a", "s0b", "s0a"]) == "S0A, S0B, S1A"
    event = LeaveAnnounced("S0A", "its machine is needed")
    one.notify(event)
    one.ignore("reason")
    one.ignore("reason")
    assert one.out == [Notify(event)] and one.ignored == {"reason": 2}


def test_stages_are_equal_shares_of_unknown_size_by_default() -> None:
    plain = changed_setup(SETUP, stages=4)
    said = replace(SETUP, shares=(0.7, 0.3), stage_bytes=(700, 300))
    assert (plain.share(2), plain.needs(2)) == (0.25, 0)
    assert (said.share(0), said.share(1), said.needs(1)) == (0.7, 0.3, 300)
    assert isinstance(plain, StepSetup) and plain.train.on_stage_lost is LostStagePolicy.WAIT


def test_the_last_stage_computes_the_loss() -> None:
    assert context(layout=(1, 1, 1)).last_stage == 2
    assert context("s0a", (1, 1, 1), leader="s2a").leader == Voter("s2a", 1, "S2A", 2)
