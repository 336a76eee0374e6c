"""Shares by key and by group, in layers: for newcomers, for the votes on them, and for a trustee."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.run_events.shares import WishIgnored
from actors.steps.recovery.admission_queue import StageDenial
from actors.steps.shared.held_layers import holdings_of, largest_share, refusal
from actors.steps.shared.stage_assignment import founders_above_share, groups_error, stage_for, within_share
from checkpoint.format.holdings import Holding, Holdings
from sharding.config import LayoutConfig
from sharding.plan.layer_shares import LayerShares
from tests.actors.steps.recovery.test_stage_changes import ALONE
from tests.actors.steps.recovery.test_view_change import Table
from tests.actors.steps.support.builders import context_of, decision_of, enlist_of, step_setup, voters

MODEL = LayerShares((1 / 6,) * 6, (range(2), range(2, 4), range(4, 6)), 0.5)
SETUP = step_setup(stages=3, layer_shares=MODEL, max_share=0.5)
LOG = {"a": (0,), "b": (1,), "c": (2,)}
KNOWN = decision_of(voters(a=0, b=1, c=2), assignments=LOG)


@pytest.mark.parametrize(
    ("held", "group", "stages"),
    [
        ((), "", [0, 1, 2]),
        ((Holding.of("x", "", [0, 1, 2]),), "", [0]),
        ((Holding.of("x", "", [1, 2]),), "", [0, 1]),
        ((Holding.of("old", "lab", [3, 4, 5]),), "lab", [2]),
        ((Holding.of("old", "lab", [3, 4, 5]),), "", [0, 1, 2]),
        ((Holding.of("old", "lab", [5]), Holding.of("x", "", [0])), "lab", [0, 2]),
        ((Holding.of("x", "", [0, 2, 4]),), "", []),
    ],
    ids=["nothing", "half", "across a boundary", "its group", "another group", "brought along", "of each stage"],
)
def test_layers_of_another_layout_count(held: tuple[Holding, ...], group: str, stages: list[int]) -> None:
    decision = replace(KNOWN, held_before=held, groups=(("x", group),) if group else ())
    assert [stage for stage in range(3) if within_share(SETUP, decision, "x", stage)] == stages


def test_a_returning_key_gets_its_old_stage_unless_another_has_no_replica() -> None:
    context = context_of(replace(KNOWN, held_before=(Holding.of("x", "", [2]),)), stages=3, max_share=1.0)
    assert stage_for(context, "x", enlist_of("x"), {0: 1.0, 1: 2.0, 2: 3.0}) == 2
    assert stage_for(context, "x", enlist_of("x"), {0: 1.0, 2: 3.0}) == 1


def test_a_site_that_begins_above_its_share_gets_no_further_stage() -> None:
    first = replace(KNOWN, groups=(("a", "lab"), ("b", "lab")))
    first = replace(first, above_share=founders_above_share(SETUP, first, LOG))
    assert first.above_share == (("lab", (0, 1)),)
    assert largest_share(holdings_of(first, MODEL), MODEL) == (pytest.approx(2 / 3), "lab")
    start = replace(KNOWN, view_number=0)
    assert groups_error(SETUP, start, first) == ""
    assert "does not say" in groups_error(SETUP, start, replace(first, above_share=(("lab", (0, 1, 2)),)))
    assert "another stage" in groups_error(SETUP, start, replace(first, assignments={**LOG, "a": (0, 2)}))
    for stage, wrong in ((1, ""), (2, "more of the model")):
        after = replace(first, assignments={**LOG, "x": (stage,)}, groups=(*first.groups, ("x", "lab")))
        assert wrong in (error := groups_error(SETUP, first, after)) and bool(error) == bool(wrong)
    assert "changes the group" in groups_error(SETUP, first, replace(first, groups=(("a", "lab"),)))
    assert "changes the group" in groups_error(SETUP, first, replace(first, tickets={"t": "c"}))
    assert "when the run began" in groups_error(SETUP, first, replace(first, above_share=()))


def test_a_trustee_makes_no_exception_for_founders_but_repeats_what_they_have_had() -> None:
    first = replace(KNOWN, groups=(("a", "lab"), ("b", "lab")))
    assert "its group lab would have held 67%" in refusal(first, MODEL, Holdings(), "a", [0, 1])
    assert refusal(first, MODEL, Holdings([Holding.of("old", "lab", range(4))]), "a", [0, 1]) == ""
    assert refusal(first, MODEL, Holdings(), "c", [4, 5]) == ""
    assert "this participant would" in refusal(first, MODEL, Holdings([Holding.of("c", "", [0, 1])]), "c", [4])
    assert "does not assign" in refusal(first, MODEL, Holdings(), "c", [3, 4])


def guest_table(*, obeyed: bool, **asked: int) -> Table:
    """Stage 0 is the slowest, and only stage 1 is small."""
    table = Table(ALONE)
    layout = LayoutConfig(stages=2, max_model_share=1.0, guests_choose_stage=obeyed)
    table.context.setup = replace(table.context.setup, layout=layout, stage_bytes=(200, 100))
    table.context.peers.tickets["z"] = "t"
    table.waiting.receive("z", enlist_of("z", **asked))
    return table


def test_a_guest_chooses_its_stage_only_if_the_owner_allows_it() -> None:
    assert guest_table(obeyed=True, wish=1).after().assignments["z"] == (1,)
    assert guest_table(obeyed=True, memory=150).after().assignments["z"] == (1,)
    change = guest_table(obeyed=False, wish=1).change()
    assert change.decision.assignments["z"] == (0,) and WishIgnored("Z", 1) in change.events
    table = guest_table(obeyed=False, memory=150)
    assert table.change().denied == {"z": StageDenial.ONE_FIT}
    table.context.speeds.learn({"a": 9.0, "b": 9.0, "c": 1.0, "d": 1.0})
    table.waiting.receive("z", enlist_of("z", memory=150))
    assert table.after().assignments["z"] == (1,), "now the run needs it there"
