"""Events and effects of the serving protocol, beside those that it shares with the step protocol."""

from __future__ import annotations

from dataclasses import dataclass

from actors.inference.serving.requests import Reason, Request, RouteEnded, ServingState, Update
from actors.steps.consensus.committed_view import CommittedView
from actors.steps.shared import effects, events
from sharding.generation.batch import Batch, Computed


@dataclass(frozen=True)
class Situation:
    """What the step protocol knows at this participant. An event whenever it changes."""

    view: CommittedView
    stage: int = -1
    """The stage that this participant serves as a member of the view; -1 if it is no member."""
    newest: int = -1
    """Version of the last commit."""
    is_built: bool = False
    """Whether it has shards. New ones have no caches."""
    held: int = -1
    """Version of their weights; -1 for none."""
    is_changing: bool = False
    """Whether an update is on its way into them."""
    has_ended: bool = False
    """Whether the run has ended here."""
    others: tuple[int, ...] = ()
    """The versions of `ServingSetup.others` that its shards have loaded."""
    holders: frozenset[str] = frozenset()
    """The holders of an open run, which routes pass only if there is no other way."""


@dataclass(frozen=True)
class Requested:
    """A gateway asks for an answer. `Answered` and `Refused` with its key follow."""

    key: int
    request: Request
    answered: tuple[int, ...] = ()
    """What another entry has given of it, before it was lost."""
    version: int = -1
    """The version of the weights that have written the answer so far."""


@dataclass(frozen=True)
class Cancelled:
    """Its client has hung up."""

    key: int


@dataclass(frozen=True)
class StateRequested:
    """`StateKnown` answers it."""

    key: int


@dataclass(frozen=True)
class BatchComputed:
    """Answers `ComputeBatch`."""

    number: int
    result: Computed


Event = (
    Situation
    | Requested
    | Cancelled
    | StateRequested
    | BatchComputed
    | events.Received
    | events.PeerUp
    | events.PeerLost
    | events.Tick
)


@dataclass(frozen=True)
class ComputeBatch:
    """Give the shards a batch, once they have no training to do."""

    number: int
    batch: Batch


@dataclass(frozen=True)
class KeepVersions:
    """Let the shards keep exactly these copies of their weights, at once. One that they lack is of the present ones."""

    versions: tuple[int, ...]


@dataclass(frozen=True)
class Answered:
    """The next part of an answer."""

    key: int
    update: Update
    version: int


@dataclass(frozen=True)
class Refused:
    """The end of an answer that is not complete."""

    key: int
    reason: Reason
    text: str


@dataclass(frozen=True)
class StateKnown:
    """Answers `StateRequested`."""

    key: int
    state: ServingState


Reply = Answered | Refused | StateKnown
"""Effects for a gateway."""
Effect = ComputeBatch | KeepVersions | Reply | RouteEnded | effects.Send | effects.Notify | effects.RestartShards
