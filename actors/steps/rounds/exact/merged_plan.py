"""The plan that a new leader continues, from the rows that members hold of it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.planned_route import has_holders
from actors.steps.core.shard_jobs import Purpose
from actors.steps.core.step_state import StepContext

Key = tuple[Purpose, int]


def merge_plans(context: StepContext, reports: Mapping[str, MemberReport]) -> set[Key]:
    """Adopt the newest route that any member knows of each microbatch. Return those that a member has given up.

    Members may have followed different plans. A route that a later one has replaced still tells who may have counted
    its microbatch, but the microbatch does not come back on it.
    """
    ours = (context.paxos.slot, context.paxos.promised)
    earlier = {peer: one for peer, one in reports.items() if one.last_plan[:2] < ours}  # else no plan could replace it
    newest = max(earlier.values(), key=lambda report: report.last_plan, default=None)
    if newest is None:
        return set()
    if not context.cuts_orders:
        context.adopt_plan(newest.last_plan, newest.routes)
        return set()
    rows: dict[Purpose, dict[int, tuple[int, ...]]] = {Purpose.TRAIN: {}, Purpose.VALIDATE: {}}
    for report in earlier.values():
        for purpose, merged in rows.items():
            theirs = _rows(report, purpose)
            merged |= {index: row for index, row in theirs.items() if row > merged.get(index, ())}
    size = context.setup.num_microbatches
    stages = context.setup.stages
    first = next(
        (index for index, row in newest.routes.train.items() if not has_holders(row, stages)), newest.routes.first
    )
    train = {
        index: row
        for index, row in sorted(rows[Purpose.TRAIN].items())
        if index // size == first // size or has_holders(row, stages)
    }
    context.plan.last_plan, number = (0, 0, 0), max(newest.last_plan, context.plan.last_plan)
    context.adopt_plan(number, replace(newest.routes, train=train, validate=rows[Purpose.VALIDATE]))
    return {
        (purpose, index)
        for (purpose, index), route in context.plan.routes.items()
        for peer in (route.origin, *route.replicas)
        if (one := earlier.get(peer)) is not None
        and one.last_plan >= route.plan
        and _rows(one, purpose).get(index) != rows[purpose][index]
    }


def _rows(report: MemberReport, purpose: Purpose) -> dict[int, tuple[int, ...]]:
    return report.routes.train if purpose is Purpose.TRAIN else report.routes.validate
