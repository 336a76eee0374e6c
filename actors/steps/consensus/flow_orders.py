"""The extra fields that the leader's plans and orders to average have in a flowing round.

A *flowing* round is an open run's round of local steps. Each microbatch gets one route and is dropped if that fails, so
the stages may count different microbatches. A replica's *part* is its contribution to its stage's average. *Founders*
are the participants with which the run began, and a *door* is an admission server.

A plan carries a `FlowState`, and an order to average a `FlowAverage`. Each member keeps a *log* of its passes, which it
sends to the leader. A codec that learns does so from *sums* over the tensors at its boundary, which travel as a part of
the average.
"""

from __future__ import annotations

from dataclasses import dataclass, field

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
    """The hash of the average that contains the sums."""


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
