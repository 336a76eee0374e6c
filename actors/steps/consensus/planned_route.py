"""What the leader's orders consist of: routes of microbatches, and the progress of a round and its averages."""

from __future__ import annotations

from dataclasses import dataclass, field

from actors.steps.consensus.committed_view import Route

# What the leader's orders say in a flowing round, beyond what they say in any round.


MOST_FLOWING_PARTS = 48
"""Up to this many parts are averaged on a single level."""
MOST_STAGE_SEATS = 42
"""Doors and leaders fill no stage beyond this, which leaves room for members that move or return."""


@dataclass(frozen=True)
class FlowState:
    """How far a round has got. With a plan's routes, it is all that a new leader needs to continue."""

    opening: tuple[int, int, int]
    """The number of the round's first plan. A member discards what it has done after another opening."""
    released: int = 0
    """The microbatches below this number have had their one route. Those that the plan lacks are done or dropped."""
    is_over: bool = False
    """Whether the pipeline has drained, so that members close their logs."""
    wants_log: bytes = b""
    """A bitmap of the members that should send their whole log again."""
    wants_report: bytes = b""
    """A bitmap of the members that should say how far their average has got."""


@dataclass(frozen=True)
class SumsSource:
    """Where a stage gets the sums from which the codec before it learns."""

    peer: str
    """A founder of the stage before."""
    average_hash: str
    """Names the average that has them."""


@dataclass(frozen=True)
class StageParts:
    """The parts of one stage's average."""

    counts: tuple[int, ...]
    """The microbatches of each replica of the group. One without any is a listener: it only gets or makes sums."""
    cut_for: int
    """The number of replicas for which the chunks are cut. It stays when listeners go."""
    probing: tuple[str, ...] = ()
    """Listeners that send a few slices all the same, so that they can measure their uplinks."""
    part_s: float = 0.0
    """The time in which the slowest useful uplink sends a part. No deadline may ask for more speed."""
    checker: str = ""
    """The founder that adds some chunks again; empty if none does."""
    codec_sums: SumsSource | None = None
    """The sums that replace the stage's own, because the two sides of the boundary have counted different work."""
    sites: tuple[tuple[str, ...], ...] = ()
    """The replicas that share a site's link. Sums from outside go to the first one, which passes them on."""


@dataclass(frozen=True)
class FlowAverage:
    """The part of an order to average that only a flowing round has."""

    parts: dict[int, StageParts]
    """Stage -> its parts."""
    gaps: dict[int, bytes] = field(default_factory=dict)
    """Stage -> a bitmap of the microbatches for which it credits nobody. Receipts name no neighbour for these."""
    sketch_seed: int = 0
    """The seed of the sketches of the codecs' sums. Only voters and other founders learn it."""


# The way of a microbatch through the pipeline, as the leader has planned it.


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
    The route's `holders` follow, if it has any.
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


# How far a stage has got with its average.


@dataclass(frozen=True)
class Attempt:
    """One attempt of a stage's replicas at their average. It can outlast the order and the slot that began it."""

    order: PlanNumber
    """Slot, ballot and number of the order that began it."""
    length: int
    """The steps of the round."""
    chunks: int
    """How many of the first chunks are final: at its start, in an order; by now, in a report."""
