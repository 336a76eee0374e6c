"""Cuts the leader's orders into one small part for each member, and reads such parts.

A whole `Plan` or `StartAveraging` grows with the mesh, and would go to every member. In a large run, the leader
therefore sends a *cut* order, which has only what concerns its receiver. It grows only by a bit for each member that is
left out. The leader calls `cut_plan` and `cut_averaging`. A member calls `routes_of`, `workers_of` and `with_group`,
which accept whole orders too. A *row* is one microbatch's route, as in `RouteTable`.

A cut plan has its rows as bytes, in which a member is its number in the view:

    | microbatch: u32 | index into `PackedRows.plans`: u16 | origin: i16 | replica of each stage: i16 ... |

A row of `repeats`, a lost member's microbatch on a new route, also has the *holder* of each stage: the replica that has
counted the microbatch, or is to count it. Sets of members (`idle`, `absent`) travel as bitmaps.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection
from dataclasses import replace

from actors.steps.consensus.bitmaps import from_bitmap, is_below, to_bitmap
from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.consensus.flow_orders import FlowAverage
from actors.steps.consensus.leader_messages import PackedRows, Plan, StartAveraging
from actors.steps.consensus.packed_work import PackedWork
from actors.steps.consensus.planned_route import ORIGIN, RouteTable, is_rerouted

Rows = dict[int, tuple[int, ...]]


def cut_plan(view: CommittedView, plan: Plan) -> Callable[[Voter], Plan]:
    """Return a function that cuts a plan for a member, to the rows that name that member."""
    whole = plan.routes
    stages = 1 + max(member.stage for member in view.members)
    places = dict[tuple[int, ...], int]()
    regular = {index: row for index, row in whole.train.items() if not is_rerouted(row, stages)}
    train = _packed(regular, places)
    repeats = _packed({index: row for index, row in whole.train.items() if index not in regular}, places)
    validate = _packed(whole.validate, places)
    plans = tuple((slot, ballot, number) for slot, ballot, number in places)
    table = replace(
        whole, train={}, validate={}, first=next(iter(regular), whole.first), validates=bool(whole.validate)
    )
    idle = to_bitmap(view.route_indices(tuple(view.peers.difference(plan.workers))))
    reset = frozenset(plan.reset)

    def part(member: Voter) -> Plan:
        peer = member.peer_id
        (number,) = view.route_indices((member.peer_id,))
        return replace(
            plan,
            routes=table,
            rows=PackedRows(plans, *(b"".join(rows.get(number, ())) for rows in (train, validate, repeats))),
            workers=(),
            idle=idle,
            reset=(peer,) if peer in reset else (),
            slow_links=plan.slow_links if view.has_vote(peer) else (),  # only leaders need them
            slow_workers={peer: plan.slow_workers[peer]} if peer in plan.slow_workers else {},
        )

    return part


def _row_format(replicas: int) -> str:
    """Return the `struct` format of a row: microbatch, index of its plan, origin, and replicas with any holders."""
    return f"<IH{1 + replicas}h"


def _packed(rows: Rows, places: dict[tuple[int, ...], int]) -> dict[int, list[bytes]]:
    """Return a member's number -> the packed rows that name it. Add the plans of these rows to `places`."""
    by_member: dict[int, list[bytes]] = {}
    for index, row in rows.items():
        place = places.setdefault(row[:ORIGIN], len(places))
        members = row[ORIGIN:]
        packed = struct.pack(_row_format(len(members) - 1), index, place, *members)
        for number in set(members):
            by_member.setdefault(number, []).append(packed)
    return by_member


def routes_of(plan: Plan, stages: int) -> RouteTable:
    """Return the routes of a plan, whole or cut. Rows that cannot be read are left out."""
    if (rows := plan.rows) is None:
        return plan.routes

    def unpacked(data: bytes, replicas: int = stages) -> Rows:
        form = struct.Struct(_row_format(replicas))
        packed_rows = form.iter_unpack(data[: len(data) - len(data) % form.size])
        return {row[0]: rows.plans[row[1]] + row[2:] for row in packed_rows if row[1] < len(rows.plans)}

    train = unpacked(rows.train) | unpacked(rows.repeats, 2 * stages)
    return replace(plan.routes, train=train, validate=unpacked(rows.validate))


def workers_of(view: CommittedView, plan: Plan) -> frozenset[str]:
    """Return the members that compute by a plan, whole or cut."""
    if plan.idle is None:
        return frozenset(plan.workers)
    is_valid = plan.idle and is_below(plan.idle, len(view.members))
    return view.peers.difference(view.route(from_bitmap(plan.idle))) if is_valid else view.peers


def cut_averaging(
    view: CommittedView, order: StartAveraging, contributors: Collection[str] = ()
) -> Callable[[Voter], StartAveraging]:
    """Return a function that cuts an order for a member: to the group of its stage, and its own microbatches."""
    absent = {}
    for stage, group in order.groups.items():
        present = frozenset(group)
        absent[stage] = to_bitmap(
            [place for place, replica in enumerate(view.replicas(stage)) if replica.peer_id not in present]
        )

    def part(member: Voter) -> StartAveraging:
        peer = member.peer_id
        stage = member.stage
        bitmaps = order.bitmaps
        whole = order.packed
        return replace(
            order,
            groups={},
            absent=absent[stage],
            counted={peer: order.counted[peer]} if peer in order.counted else {},
            bitmaps=bitmaps and ({peer: bitmaps[peer]} if peer in bitmaps else {}),
            packed=whole and PackedWork.of({peer: order.work.get(peer, ())}, [[peer]], whole.steps, whole.microbatches),
            weights={stage: weights} if (weights := order.weights_of(stage)) else None,
            attempts={stage: attempt} if (attempt := order.attempt_of(stage)) else None,
            flow=order.flow and _cut_flow(order.flow, stage, is_founder=peer not in contributors),
        )

    return part


def _cut_flow(flow: FlowAverage, stage: int, *, is_founder: bool) -> FlowAverage:
    """Cut the order of an open run's flowing round for one stage.

    Such a round drops lost microbatches, its *gaps*. A replica needs the gaps of the stages that its signed receipt
    covers: the neighbouring stages, or all stages if it serves the last one.
    """
    is_last = stage == max(flow.parts)
    gaps = {other: gap for other, gap in flow.gaps.items() if is_last or abs(other - stage) == 1}
    return FlowAverage({stage: flow.parts[stage]}, gaps, flow.sketch_seed if is_founder else 0)


def with_group(view: CommittedView, stage: int, order: StartAveraging) -> StartAveraging:
    """Return an order, whole or cut, with the group of this stage in it."""
    if order.absent is None:
        return order
    replicas = view.replicas(stage)
    absent = int.from_bytes(order.absent[: len(replicas) // 8 + 1], "little")
    group = tuple(replica.peer_id for place, replica in enumerate(replicas) if not absent >> place & 1)
    return replace(order, groups={stage: group})
