"""For which absent labs a run waits before it gives up steps."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.steps.club.absent_labs import ReturningLabs, awaited_disks
from actors.steps.consensus.leader_messages import LabsAwaited
from actors.steps.shared.effects import Send
from tests.actors.steps.support.builders import context_of, decision_of, report_of, survey_of, voters, waiting_of

LABS = voters(a=0, b=1, c=1, d=0)
REPORTS = {"a": report_of(58, snapshots=(40, 50, 58)), "c": report_of(-1, snapshots=(40,))}


def paused(holders="abd", **setup):
    """At step 58, b and d are away, and c is back with its snapshot of step 40."""
    decision = decision_of(LABS, step=58, holders=tuple(holders))
    context = context_of(decision, hosted=True, awaits_disks=True, **setup)
    context.peers.reachable = {"a", "c"}
    return context, waiting_of(context)


@pytest.mark.parametrize(
    ("holders", "own_snapshots", "target", "awaited"),
    [
        ("abd", (40,), 40, {1: ("b",)}),
        ("abd", (40,), 58, {}),
        ("acd", (40,), 40, {1: ("b",)}),
        ("ac", (40, 57), 57, {}),
        ("", (40, 57), 57, {1: ("b",)}),
        ("abd", (40, 58), 40, {}),
    ],
    ids=[
        "b has made the last commit",
        "the checkpoint has every step",
        "c has lost its state, and b may have step 50",
        "b has missed the only later commit",
        "after a rollback anybody may have the commit",
        "c has the commit itself",
    ],
)
def test_a_lab_is_awaited_if_its_disk_can_save_a_step(holders, own_snapshots, target, awaited):
    context, queue = paused(holders)
    reports = REPORTS | {"c": report_of(-1, snapshots=own_snapshots)}
    if holders == "acd":
        reports["d"] = REPORTS["a"]
        context.peers.reachable.add("d")
    assert awaited_disks(context, reports, queue, target) == awaited


def test_a_lab_that_has_fetched_the_commit_during_a_pause_is_awaited_too():
    context, queue = paused("ac")
    queue.note_commit("b", report_of(58))
    assert awaited_disks(context, REPORTS, queue, 57) == {1: ("b",)}


def test_a_lab_that_is_back_counts_only_once_it_has_read_its_disk():
    context, queue = paused()
    context.peers.reachable.add("b")
    loading = report_of(-1, restoring=True)
    assert awaited_disks(context, REPORTS, queue, 40) == {1: ("b",)}
    assert awaited_disks(context, REPORTS | {"b": loading}, queue, 40) == {1: ("b",)}
    assert awaited_disks(context, REPORTS | {"b": replace(loading, restoring=False)}, queue, 40) == {}


def test_a_removed_lab_is_not_awaited():
    context, queue = paused()
    queue.expelled = frozenset("b")
    assert awaited_disks(context, REPORTS, queue, 40) == {}
    context, queue = paused(admits=lambda peer, stage: peer != "b")
    assert awaited_disks(context, REPORTS, queue, 40) == {}


def test_all_members_that_are_here_learn_which_lab_is_awaited():
    context, queue = paused()
    reports = survey_of(context, **REPORTS)
    watch = ReturningLabs(context)
    assert watch.apply_policy([1], reports, queue).reason == "stage 1 waits for B"
    watch.tell_awaited(reports, queue)
    message = LabsAwaited({1: ("b",)})
    assert [effect.to for effect in context.out if isinstance(effect, Send) and effect.message == message] == ["c"]
    assert (message, ()) in context.inbox
