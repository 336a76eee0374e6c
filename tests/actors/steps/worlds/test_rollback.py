"""A lost stage under the policy rollback: the newest usable checkpoint, and a participant that takes the stage."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.consensus.decision import Decision, UnusableCheckpoint
from actors.steps.recovery.rollback import NoRollback, checkpoint_rollback
from tests.actors.steps.recovery.test_rollback import MEMBERS, Table
from tests.actors.steps.support.builders import report_of


def test_a_run_rolls_back_to_the_newest_checkpoint_without_snapshots() -> None:
    table = Table().reports(a=report_of(held=17), d=report_of(held=-1, newest_checkpoint=(0, 12)))
    table.context.saved.newest_checkpoint = (0, 9)
    decision = table.rolls_back()
    assert isinstance(decision, Decision)
    assert (decision.step, decision.resumed_from, decision.newest_checkpoint) == (12, (0, 12), (0, 9))
    assert (decision.rollbacks, decision.members) == (((17, 12),), MEMBERS)


@pytest.mark.parametrize(
    ("stored", "listed", "commit"),
    [
        ((0, 9), ((0, 12), (0, 6)), 12),
        ((0, 12), ((1, 15),), 12),
        ((0, 12), ((0, 18),), 12),
        ((0, 12), ((0, 17),), 17),
        ((-1, -1), ((0, 3),), 3),
        ((-1, -1), (), None),
    ],
    ids=["in the store", "of another timeline", "beyond the step", "of the step itself", "only in the store", "none"],
)
def test_checkpoints_in_the_store_count_if_they_can_be_of_this_run(
    stored: tuple[int, int], listed: tuple[tuple[int, int], ...], commit: int | None
) -> None:
    table = Table().reports(d=report_of(held=-1))
    table.context.saved.newest_checkpoint, table.context.saved.listed_checkpoints = stored, listed
    result = table.rolls_back()
    if commit is None:
        assert result == NoRollback("there is no checkpoint that all participants can use")
    else:
        assert isinstance(result, Decision) and result.step == commit


def test_a_checkpoint_that_one_participant_cannot_read_is_skipped() -> None:
    table = Table().reports(
        d=report_of(held=-1), a=report_of(unusable_checkpoints={"0/12": UnusableCheckpoint("damaged")})
    )
    table.context.saved.listed_checkpoints = ((0, 12), (0, 9))
    decision = table.rolls_back()
    assert isinstance(decision, Decision) and decision.resumed_from == (0, 9)


@pytest.mark.parametrize("resumed", [0, 2])
def test_the_checkpoint_that_the_run_began_with_always_remains(resumed: int) -> None:
    table = Table(first_commit=4, resumed_timeline=resumed, first_timeline=3).reports(d=report_of(held=-1))
    decision = table.rolls_back()
    assert isinstance(decision, Decision) and (decision.step, decision.resumed_from) == (4, (resumed, 4))
    table.context.saved.newest_checkpoint = (3, 8)
    decision = table.rolls_back()
    assert isinstance(decision, Decision) and decision.resumed_from == (3, 8)


def test_each_stage_needs_a_reachable_participant_and_newcomers_count() -> None:
    table = Table(usable="abdx").joins("x")
    table.context.saved.newest_checkpoint = (0, 12)
    decision = table.rolls_back()
    assert isinstance(decision, Decision)
    assert [m.peer_id for m in decision.members] == ["a", "b", "c", "d", "x"]
    nobody = Table()
    nobody.context.saved.newest_checkpoint = (0, 12)
    why = NoRollback("no reachable participant can load the checkpoint of commit 12 for stage 1")
    assert nobody.rolls_back() == why, "c and d have not reported"
    far = Table(usable="ab").reports(c=report_of())
    far.context.saved.newest_checkpoint = (0, 12)
    assert far.rolls_back() == why, "c cannot be reached"
    stranger = Table(usable="abx").joins("x", timeline=1)
    stranger.context.saved.newest_checkpoint = (0, 12)
    assert stranger.rolls_back() == why, "x speaks of another timeline"


@pytest.mark.parametrize(("interval", "held", "begins"), [(10, 0, True), (10, -1, False), (8, 0, False), (0, 0, False)])
def test_only_a_young_run_returns_to_its_beginning(interval, held, begins):
    table = Table(checkpoint_interval=interval).joins("x", held=held)
    result = checkpoint_rollback(table.context, table.member_reports, table.waiting, [1], listed=True)
    assert isinstance(result, Decision) == begins and (not begins or (result.step, result.resumed_from) == (0, None))
    assert isinstance(table.rolls_back(), NoRollback), "the store has not answered"


def test_a_leader_that_has_only_the_summary_of_a_commit_proposes_a_whole_rollback():
    table = Table({"omitted_details": b"digest"}).reports(d=report_of(held=-1, newest_checkpoint=(0, 12)))
    assert table.rolls_back().has_details


@pytest.mark.parametrize("lora_rank", [0, 8])
def test_a_full_fine_tuning_does_not_return_to_its_beginning(lora_rank):
    model = replace(Table().context.setup.model, pretrained_hash="ab", lora_rank=lora_rank)
    table = Table(checkpoint_interval=10, model=model).joins("x", held=0)
    result = checkpoint_rollback(table.context, table.member_reports, table.waiting, [1], listed=True)
    assert isinstance(result, Decision) == bool(lora_rank)
