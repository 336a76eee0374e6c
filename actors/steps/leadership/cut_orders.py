"""A member's part of an order. It does not grow with the mesh, but for a bit for each member that is left out."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.consensus.leader_messages import Plan, StartAveraging
from actors.steps.consensus.planned_route import ORIGIN
from actors.steps.schema.bitmap import from_bitmap, is_below, to_bitmap

Rows = dict[int, tuple[int, ...]]


def cut_plan(view: CommittedView, plan: Plan) -> Callable[[Voter], Plan]:
    """Return what gives each member the rows of the microbatches that begin at it or pass it."""
    train, validate = _by_member(plan.routes.train), _by_member(plan.routes.validate)
    idle, reset = to_bitmap(view.route_indices(tuple(view.peers.difference(plan.workers)))), frozenset(plan.reset)
    table = replace(plan.routes, first=next(iter(plan.routes.train), -1), validates=bool(plan.routes.validate))

    def part(member: Voter) -> Plan:
        peer, (number,) = member.peer_id, view.route_indices((member.peer_id,))
        return replace(
            plan,
            routes=replace(table, train=train.get(number, {}), validate=validate.get(number, {})),
            workers=(),
            idle=idle,
            reset=(peer,) if peer in reset else (),
            slow_links=plan.slow_links if view.has_vote(peer) else (),  # only leaders need them
            slow_workers={peer: plan.slow_workers[peer]} if peer in plan.slow_workers else {},
        )

    return part


def _by_member(rows: Rows) -> dict[int, Rows]:
    found: dict[int, Rows] = {}
    for index, row in rows.items():
        for number in row[ORIGIN:]:
            found.setdefault(number, {})[index] = row
    return found


def workers_of(view: CommittedView, plan: Plan) -> frozenset[str]:
    """Return the members that compute by a plan, whole or cut."""
    if plan.idle is None:
        return frozenset(plan.workers)
    is_valid = plan.idle and is_below(plan.idle, len(view.members))
    return view.peers.difference(view.route(from_bitmap(plan.idle))) if is_valid else view.peers


def cut_averaging(view: CommittedView, order: StartAveraging) -> Callable[[Voter], StartAveraging]:
    """Return what gives each member the group of its stage, and its own microbatches."""
    absent = {}
    for stage, group in order.groups.items():
        present = frozenset(group)
        absent[stage] = to_bitmap([n for n, one in enumerate(view.replicas(stage)) if one.peer_id not in present])

    def part(member: Voter) -> StartAveraging:
        peer, stage, bitmaps = member.peer_id, member.stage, order.bitmaps
        return replace(
            order,
            groups={},
            absent=absent[stage],
            counted={peer: order.counted[peer]} if peer in order.counted else {},
            bitmaps=bitmaps and ({peer: bitmaps[peer]} if peer in bitmaps else {}),
            weights={stage: weights} if (weights := order.weights_of(stage)) else None,
        )

    return part


def with_group(view: CommittedView, stage: int, order: StartAveraging) -> StartAveraging:
    """Return an order, whole or cut, with the group of this stage in it."""
    if order.absent is None:
        return order
    replicas = view.replicas(stage)
    absent = int.from_bytes(order.absent[: len(replicas) // 8 + 1], "little")
    return replace(order, groups={stage: tuple(one.peer_id for n, one in enumerate(replicas) if not absent >> n & 1)})
