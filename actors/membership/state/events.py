"""Events that the membership core handles, and the effects that it returns.

The core, `Membership`, does no I/O. `GossipDriver` turns what happens on the network and in the participant into these
events, and carries out the effects. A member's *record* is its signed description of itself, and the *view* here is the
set of members that gossip considers alive.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from actors.membership.state.messages import Message
from actors.run_events.base import RunEvent

# Events


@dataclass(slots=True)
class Received:
    """A message from a peer that the link has authenticated."""

    peer: str
    message: Message


@dataclass(slots=True)
class LinkBroken:
    """An open link to a peer broke unexpectedly, which hints at a failure."""

    peer: str


@dataclass(slots=True)
class Unreachable:
    """A message could not be sent, because no connection formed."""

    peer: str
    """The peer id; empty when only an address was known."""
    refused: bool
    """The machine answered that no process listens there."""


@dataclass(slots=True)
class Hint:
    """Another part of the participant suspects a peer, for example because a pipeline deadline is near."""

    peer: str
    reason: str


@dataclass(slots=True)
class NodeSilent:
    """The run's driver reaches this member, but no process of a peer's node. So that peer is not merely busy."""

    peer: str


@dataclass(slots=True)
class Join:
    """Find the mesh through these addresses (each `kind:rest`).

    They are kept, and tried again whenever no member of the view has them.
    """

    addresses: tuple[str, ...]


@dataclass(slots=True)
class Update:
    """Change this member's record: any of stage, addresses, capacity, throughput, state."""

    changes: dict[str, Any]


@dataclass(slots=True)
class Leave:
    """Announce that this member leaves. `Membership.left` is true `leave_s` later."""


@dataclass(slots=True)
class Revoke:
    """Take statements of the run's owner that revoke invitations, from a user or from this machine's disk."""

    statements: tuple[bytes, ...]
    removed: tuple[str, ...] = ()
    """Names that the log of a club has removed. They need no statement."""


@dataclass(slots=True)
class Tick:
    """A deadline may have passed."""

    linked: Sequence[str] = ()
    """Members to which a message costs no new connection and no relay; none if all cost the same."""


Event = Received | LinkBroken | Unreachable | Hint | NodeSilent | Join | Update | Leave | Revoke | Tick

# Effects


@dataclass(slots=True)
class Send:
    """Send a message to a peer, over an open link or to one of the addresses, without waiting for it."""

    peer: str
    addresses: tuple[str, ...]
    message: Message


@dataclass(slots=True)
class Contact:
    """Send a message to the member of this run that answers at an address."""

    address: str
    message: Message


class MemberChange(enum.StrEnum):
    """How a member's place in the view changed."""

    JOINED = "joined"
    UPDATED = "updated"
    """The member published another record."""
    SUSPECT = "suspect"
    REFUTED = "refuted"
    """The member was suspected and published a higher incarnation."""
    DEAD = "dead"
    LEFT = "left"
    BACK = "back"
    """The member had been dead or had left."""
    REVOKED = "revoked"
    """The run's owner has revoked the invitation of this member, which therefore has to end."""


@dataclass(slots=True)
class Changed:
    """The view changed, so routing has to read it again."""

    peer: str
    what: MemberChange


Effect = Send | Contact | Changed | RunEvent
"""A RunEvent is reported to the user."""
