"""Rebuilds the plan that a new leader continues, from the rows of it that members have reported.

Microbatches are still under way when a leader fails. Its successor keeps their routes, so that no work is lost or
counted twice. `exact_planner.py` then plans what the step still lacks.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from actors.steps.consensus.decision import MemberReport
from actors.steps.consensus.planned_route import is_rerouted
from actors.steps.rounds.planner import Key
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext


def merge_plans(context: StepContext, reports: Mapping[str, MemberReport]) -> set[Key]:
    """Adopt the newest route that any member knows of each microbatch. Return those that a member has given up.

    Members may have followed different plans. A route that a later one has replaced still tells who may have counted
    its microbatch, but the microbatch does not come back on it.
    """
    ours = (context.paxos.slot, context.paxos.promised)
    # Only plans of earlier ballots count, since no plan of this leader could replace a later one.
    earlier = {peer: report for peer, report in reports.items() if report.last_plan[:2] < ours}
    newest = max(earlier.values(), key=lambda report: report.last_plan, default=None)
    if newest is None:
        return set()
    if not context.cuts_orders:
        context.adopt_plan(newest.last_plan, newest.routes)
        return set()
    # With cut orders (`cut_orders.py`), each member has only its own rows, which are merged here. A row is one
    # microbatch's route. It begins with its plan's number, so the largest row is the newest.
    rows: dict[Purpose, dict[int, tuple[int, ...]]] = {Purpose.TRAIN: {}, Purpose.VALIDATE: {}}
    for report in earlier.values():
        for purpose, merged in rows.items():
            theirs = _rows(report, purpose)
            merged |= {index: row for index, row in theirs.items() if row > merged.get(index, ())}
    # With local steps, members may report rows of earlier steps. Keep those of the newest plan's step, to which the
    # microbatch `first` belongs, and the repeats of a lost member's microbatches.
    size = context.setup.num_microbatches
    stages = context.setup.stages
    first = next(
        (index for index, row in newest.routes.train.items() if not is_rerouted(row, stages)), newest.routes.first
    )
    train = {
        index: row
        for index, row in sorted(rows[Purpose.TRAIN].items())
        if index // size == first // size or is_rerouted(row, stages)
    }
    number = max(newest.last_plan, context.plan.last_plan)
    context.plan.last_plan = (0, 0, 0)  # `adopt_plan` takes only a plan that is newer
    context.adopt_plan(number, replace(newest.routes, train=train, validate=rows[Purpose.VALIDATE]))
    # A microbatch is given up if a member of its route has followed that plan or a later one, and lacks its row.
    return {
        (purpose, index)
        for (purpose, index), route in context.plan.routes.items()
        for peer in (route.origin, *route.replicas)
        if (held := earlier.get(peer)) is not None
        and held.last_plan >= route.plan
        and _rows(held, purpose).get(index) != rows[purpose][index]
    }


def _rows(report: MemberReport, purpose: Purpose) -> dict[int, tuple[int, ...]]:
    return report.routes.train if purpose is Purpose.TRAIN else report.routes.validate
