"""The building blocks of the leader's orders: routes of microbatches, and attempts at an average.

A plan gives each microbatch a *route*: its origin, and one replica of each stage. Members work with `PlannedRoute`s,
which travel in the compact form of a `RouteTable`. A replica *counts* a microbatch by adding its gradient to the sum
that will be averaged.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.flow_orders import FlowState

ORIGIN = 3
"""Place of the origin in a row of a `RouteTable`; the replicas follow."""
PlanNumber = tuple[int, int, int]
"""Slot, ballot and number of a plan. Later plans have higher ones, also those of other leaders."""


@dataclass(frozen=True)
class PlannedRoute:
    """Which participants work on a microbatch. Only a later plan changes that, and the microbatch then starts again."""

    plan: PlanNumber
    """The plan that chose this route. Of two routes of a microbatch, the one with the higher number counts."""
    origin: str
    """Peer id of the participant that sends the token ids to stage 0."""
    replicas: Route
    holders: Route = ()
    """If a lost member's microbatch is repeated on another route: the replica of each stage that has counted it, or is
    to count it now. Other replicas compute it without counting. They have nothing to do with `layout.holders`."""

    @property
    def credited(self) -> Route:
        """The replica of each stage that has the microbatch once it is done."""
        return self.holders or self.replicas

    @property
    def counting(self) -> Route:
        """The replicas that compute the microbatch and count it."""
        return tuple(peer for peer, holder in zip(self.replicas, self.credited, strict=False) if peer == holder)


@dataclass(frozen=True)
class SlowLink:
    """A link between replicas of two neighbouring stages that has held up a step."""

    ends: tuple[str, str]
    """Peer ids, the earlier stage first."""
    step: int


@dataclass(frozen=True)
class RouteTable:
    """Routes of many microbatches as they are sent: with numbers of members instead of peer ids, which are long.

    Each row has slot, ballot and number of the plan that chose the route, the origin, and the replica of each stage.
    The route's `holders` follow, if it has any. With two stages, in which members 0 and 3 compute:

        (7, 0, 1,  0,  0, 3)          slot 7, ballot 0, plan 1; the origin is member 0
        (7, 0, 2,  0,  0, 4,  1, 4)   a repeat: member 1 has counted it in stage 0, so member 0 only computes it
    """

    train: dict[int, tuple[int, ...]] = field(default_factory=dict)
    """Microbatch -> row."""
    validate: dict[int, tuple[int, ...]] = field(default_factory=dict)
    losses: tuple[float, ...] = ()
    """With local steps, the losses of the round's steps that were complete when the plan was made."""
    validated: tuple[float, ...] = ()
    """With local steps, the losses of the round's validation. It cannot be repeated once replicas have other weights.
    """
    first: int = -1
    """A training microbatch that tells the plan's step, if these are only a member's rows, or those of repeats."""
    validates: bool = False
    """If these are only a member's rows: whether the whole plan has validation microbatches."""
    flow: FlowState | None = None
    """How far a flowing round has got. Its rows may be of two steps."""


def is_rerouted(row: tuple[int, ...], stages: int) -> bool:
    """Whether a row of a `RouteTable` is that of a repeat on another route."""
    return len(row) == ORIGIN + 1 + 2 * stages


@dataclass(frozen=True)
class Attempt:
    """One attempt of a stage's replicas at their average. It can outlast the order and the slot that began it."""

    order: PlanNumber
    """Slot, ballot and number of the order that began it."""
    length: int
    """The steps of the round."""
    chunks: int
    """How many of the first chunks are final. An order gives that for the attempt's start, a report for the present."""
