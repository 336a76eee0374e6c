"""What a driver sees of its cluster and its participants, and what it can do about it. Plain values, without Ray.

At each poll, `Supervisor` builds an `Observation`. `Growth` and `Recovery` answer it with `Action`s, which `Supervisor`
carries out. A *raylet* is Ray's own process on a node.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from actors.interface.status import Event, MeshStatus
from actors.run_events.base import RunEvent


@dataclass(frozen=True)
class NodeState:
    """A node that Ray counts as alive."""

    name: str
    room: int
    """The further participants that fit. 0 if the node is being drained, or is not of the kind that the run wants."""


@dataclass(frozen=True)
class ParticipantState:
    """A participant that this driver has started, by its last answer."""

    name: str
    node: str
    phase: str = "starting"
    """A `RunPhase`."""
    stage: int = -1
    is_member: bool = False
    view: int = -1
    is_spare: bool = False
    silent_s: float = 0.0
    """For how long the driver's poll of it has been unanswered."""
    is_dead: bool = False
    """Whether Ray will never start it again."""
    notice_s: float | None = None
    """The seconds of warning that it was given before its node ends; None without a warning."""
    end_reason: str = ""
    """Why it has failed, or stops the run."""
    is_at_fault: bool = False
    """Whether it has failed with an error of its own, and not with the whole run."""
    is_node_off: bool = False
    """Whether its node's raylet refuses connections. Ray takes ten seconds or more to declare that node dead."""
    is_node_silent: bool = False
    """Whether that raylet does not answer at all. The node may be off, frozen or cut off."""


@dataclass(frozen=True)
class Observation:
    """One look at the cluster."""

    nodes: Mapping[str, NodeState]
    """By Ray's id."""
    participants: Sequence[ParticipantState]
    status: MeshStatus | None
    """The run as a participant has just described it; None if none has."""
    events: Sequence[Event] = ()
    """What the participants have reported since the last look."""


@dataclass(frozen=True)
class Start:
    """Start newcomers on a node."""

    node: str
    workers: int
    spares: int = 0
    stages: tuple[int, ...] = ()
    """The stages that the first workers ask for, as successors. The mesh chooses for the others."""


@dataclass(frozen=True)
class Dismiss:
    """Ask a participant to leave."""

    name: str


@dataclass(frozen=True)
class Kill:
    """End a participant for good."""

    name: str


@dataclass(frozen=True)
class Forget:
    """End a participant's process if it still has one, and never ask it again."""

    name: str


@dataclass(frozen=True)
class RemoveVoters:
    """Sign that these members are lost, so that the others are a quorum."""

    view: int
    voters: Mapping[str, int]
    """Peer id -> generation."""


@dataclass(frozen=True)
class StopForRestart:
    """Ask these participants to stop the run, with the reason `RESTART`."""

    names: tuple[str, ...]
    save: bool


@dataclass(frozen=True)
class Restart:
    """No participant can commit anything any more. Start the run again from its newest checkpoint."""

    why: str
    is_error: bool = False
    """See `RestartNeededError`."""


@dataclass(frozen=True)
class Fail:
    """The run cannot go on."""

    why: str


type Action = Start | Dismiss | Kill | Forget | RemoveVoters | StopForRestart | Restart | Fail | RunEvent
