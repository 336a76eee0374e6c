"""Stages that no member serves: how long they are awaited, and what each policy does then."""

from __future__ import annotations

from typing import Any

import pytest

from actors.run_events.planning import RollbackProposed
from actors.steps.consensus.decision import Decision, MemberReport, UnusableCheckpoint
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.recovery.checkpoint_saver import CheckpointSaver
from actors.steps.recovery.empty_stages import stand_in
from actors.steps.recovery.lost_stage import LostStageWatch, StartFailure
from actors.steps.recovery.rollback import NoRollback
from actors.steps.shared.effects import Failed, ListCheckpoints
from actors.steps.shared.events import CheckpointsListed
from actors.steps.shared.step_state import StepContext
from sharding.config import LayoutConfig
from sharding.train_config import LostStagePolicy
from tests.actors.steps.support.builders import (
    context_of,
    decision_of,
    report_of,
    reported,
    survey_of,
    voters,
    waiting_of,
)

MEMBERS = voters(a=0, b=1)
HERE = NoRollback("no participant that can be reached has the newest weights of stage 1, those after step 17")


class Table:
    """Step 17 is under way; b is here and has lost its state. The floor of patience is ten seconds."""

    def __init__(self, step: int = 17, **setup: Any) -> None:
        self.context: StepContext = context_of(decision_of(MEMBERS, step=step), now=100.0, **setup)
        self.member_reports: MemberReports = survey_of(
            self.context, a=report_of(held=step, snapshots=(12,)), b=report_of(held=-1, snapshots=(12,))
        )
        self.waiting = waiting_of(self.context)
        self.lost_stage = LostStageWatch(self.context)

    def look(self, after: float = 0.0) -> Decision | NoRollback:
        """The leader considers what to do, so many seconds later."""
        self.context.now += after
        self.context.timeouts.expired(self.context.now)
        return self.lost_stage.apply_policy([1], self.member_reports, self.waiting)


def test_a_lost_stage_is_awaited_for_one_minimum_timeout_before_the_run_rolls_back() -> None:
    table = Table()
    assert table.look() == HERE
    assert table.context.timeouts.next_deadline() == 110.0, "the leader is woken then"
    assert table.look(9.9) == HERE
    decision = table.look(0.1)
    assert isinstance(decision, Decision) and decision.step == 12
    (event,) = reported(table.context.out, RollbackProposed)
    assert event == RollbackProposed(17, 12, (1,)) and "5 steps are repeated" in event.sentence


def test_the_wait_begins_again_if_a_member_may_hold_the_stage_after_all() -> None:
    table = Table()
    table.look()
    table.member_reports.reports["b"] = report_of(held=17)
    assert table.look(5.0) == HERE
    table.member_reports.reports["b"] = report_of(held=-1, snapshots=(12,))
    assert table.look(5.0) == HERE
    assert isinstance(table.look(9.9), NoRollback)
    assert isinstance(table.look(0.1), Decision)


def test_each_slot_waits_from_its_own_beginning() -> None:
    table = Table()
    table.look()
    table.lost_stage = LostStageWatch(table.context)
    assert isinstance(table.look(10.0), NoRollback)
    assert isinstance(table.look(10.0), Decision)


def test_an_unreachable_stage_is_awaited_forever() -> None:
    table = Table()
    table.context.peers.reachable.discard("b")
    for _ in range(5):
        assert table.look(100.0) == HERE


def test_without_a_snapshot_the_reason_names_what_is_missing() -> None:
    table = Table()
    table.member_reports.reports["b"] = report_of(held=-1)
    table.look()
    why = f"{HERE.reason}, and no reachable participant has a snapshot of stage 1"
    assert table.look(10.0) == NoRollback(why)
    assert not table.context.out, "there is no checkpoint to look for"


def test_the_first_commit_is_never_lost_as_every_new_shard_holds_it() -> None:
    table = Table(step=0)
    table.look()
    assert isinstance(table.look(100.0), NoRollback)
    table = Table(step=5, first_commit=5)
    table.look()
    assert isinstance(table.look(100.0), NoRollback)


def test_the_policy_stop_ends_the_run_for_all_after_the_wait() -> None:
    table = Table(on_stage_lost=LostStagePolicy.STOP)
    table.look()
    assert not table.context.failed
    assert isinstance(table.look(10.0), NoRollback)
    assert table.context.failed == ("all replicas of stage 1 are lost, and train.on_stage_lost=stop ends the run")
    assert isinstance(table.context.out[-1], Failed)


@pytest.mark.parametrize("policy", [LostStagePolicy.WAIT, LostStagePolicy.SPARE])
def test_the_policies_wait_and_spare_return_to_a_snapshot(policy: LostStagePolicy) -> None:
    table = Table(on_stage_lost=policy)
    table.context.saved.newest_checkpoint = (0, 15)
    table.look()
    decision = table.look(10.0)
    assert isinstance(decision, Decision) and (decision.step, decision.resumed_from) == (12, None)


def test_the_policy_rollback_returns_to_the_newest_checkpoint() -> None:
    table = Table(on_stage_lost=LostStagePolicy.ROLLBACK)
    table.context.saved.newest_checkpoint = (0, 15)
    table.look()
    decision = table.look(10.0)
    assert isinstance(decision, Decision) and (decision.step, decision.resumed_from) == (15, (0, 15))
    assert reported(table.context.out, RollbackProposed) == [RollbackProposed(17, 15, (1,))]


def test_the_run_does_not_return_to_a_checkpoint_after_which_it_had_diverged() -> None:
    """The list from the store lacks it, although every member knows that it exists."""
    table = Table(on_stage_lost=LostStagePolicy.ROLLBACK)
    table.context.saved.newest_checkpoint = (0, 15)
    table.look()
    assert table.context.out == [ListCheckpoints()]
    table.context.now += 1.0
    CheckpointSaver(table.context).listed(CheckpointsListed(((0, 10), (0, 5))))
    decision = table.look(9.0)
    assert isinstance(decision, Decision) and (decision.step, decision.resumed_from) == (10, (0, 10))


def test_without_a_known_checkpoint_the_store_is_listed_once_every_minimum_timeout() -> None:
    """Who knew of one may have died with the stage."""
    table = Table(on_stage_lost=LostStagePolicy.ROLLBACK)
    table.look()
    looked = []
    for _ in range(5):
        table.look(5.0)
        looked.append(sum(isinstance(effect, ListCheckpoints) for effect in table.context.out))
    assert looked == [1, 2, 2, 3, 3], "at seconds 0, 10 and 20"


TORN = UnusableCheckpoint("a file is damaged")
USELESS = report_of(held=-1, unusable_checkpoints={"2/4": TORN})


@pytest.mark.parametrize(
    ("c", "step", "resumed", "ends"),
    [
        (USELESS, 4, 2, True),
        (report_of(held=-1), 4, 2, False),
        (None, 4, 2, False),
        (report_of(held=-1, unusable_checkpoints={"1/4": TORN}), 4, 2, False),
        (USELESS, 5, 2, False),
        (USELESS, 4, -1, False),
        (report_of(held=-1, unusable_checkpoints={"0/4": TORN}), 4, 0, True),
    ],
    ids=["nobody", "one may", "one says nothing", "another checkpoint", "later", "a new run", "the first timeline"],
)
def test_a_run_does_not_start_if_no_replica_of_a_stage_can_use_its_checkpoint(
    c: MemberReport | None, step: int, resumed: int, ends: bool
) -> None:
    members = voters(a=0, b=1, c=1)
    context = context_of(decision_of(members, step=step), first_commit=4, resumed_timeline=resumed)
    b = report_of(held=-1, unusable_checkpoints={"2/4": TORN, "0/4": TORN})
    member_reports = survey_of(context, b=b, **({"c": c} if c is not None else {}))
    why = LostStageWatch(context).unusable_checkpoint([1], member_reports)
    said = "no replica of stage 1 can use the checkpoint of commit 4: a file is damaged"
    assert why == (StartFailure(said, (resumed, 4)) if ends else None)
    assert LostStageWatch(context).unusable_checkpoint([], member_reports) is None, "no stage is lacking"
    assert LostStageWatch(context).unusable_checkpoint([0], member_reports) is None, "a may use it"


def test_a_store_that_fails_says_nothing_about_the_checkpoint() -> None:
    context = context_of(decision_of(voters(a=0, b=1), step=4), first_commit=4, resumed_timeline=2)
    b = report_of(
        held=-1, unusable_checkpoints={"2/4": UnusableCheckpoint("the store fails: no answer", damaged=False)}
    )
    why = LostStageWatch(context).unusable_checkpoint([1], survey_of(context, b=b))
    assert why is not None and why.damaged_checkpoint is None and why.reason.endswith("the store fails: no answer")


@pytest.mark.parametrize("damaged", [False, True])
def test_a_run_that_has_returned_to_its_first_checkpoint_outlasts_a_failure_of_the_store(damaged: bool) -> None:
    decision = decision_of(MEMBERS, step=4, rollbacks=((6, 4),))
    context = context_of(decision, first_commit=4, resumed_timeline=2)
    b = report_of(held=-1, timeline=context.timeline, unusable_checkpoints={"2/4": UnusableCheckpoint("no", damaged)})
    failure = LostStageWatch(context).unusable_checkpoint([1], survey_of(context, b=b))
    assert (failure is not None) == damaged


@pytest.mark.parametrize(("has_store", "expected"), [(True, None), (False, ("a", 0))])
def test_a_member_on_its_way_to_a_lost_stage_is_awaited_only_if_it_can_load_a_checkpoint(has_store, expected) -> None:
    decision = decision_of(voters(a=1, b=1), assignments={"a": (1,), "b": (1,), "m": (1, 0)})
    layout = LayoutConfig(stages=2, max_model_share=1.0)
    context = context_of(decision, usable="abm", now=100.0, checkpoint_interval=4, layout=layout, rebalance=True)
    context.times.stage_lost_at[0] = 0.0
    context.peers.stores["m"] = has_store
    assert stand_in(context, [0], ()) == expected
