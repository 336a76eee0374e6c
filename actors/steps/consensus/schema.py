"""The bases of all messages of the step protocol.

A message class derives from the base that says what it is about, and sets class variables where it differs from others.
`actors.steps.dispatcher` admits messages by these declarations; `actors.messaging.registry` puts them on the wire.
"""

from __future__ import annotations

from enum import Enum
from typing import ClassVar

ADDED = {"omit_default": True}
"""Metadata of a field that a stored record has gained after a release. At its default it is left out of files and
digests, so what that release has stored and signed stays valid. Messages that are only sent do not need it."""


class Channel(Enum):
    """How a message travels."""

    CONTROL = "control"
    """A message without tensors, which never waits behind them."""
    BOUNDARY = "boundary"
    """A message with an activation or its gradient."""
    AVERAGING = "averaging"
    """A message with a slice of a gradient."""
    CATCH_UP = "catch-up"
    """A message with a part of a state for a replica that is behind. It gives way to all other messages."""

    @property
    def tensors(self) -> int:
        """Smallest number of tensors that travel with each message."""
        return 0 if self is Channel.CONTROL else 1

    @property
    def max_tensors(self) -> int:
        """Largest number: a compressed activation has up to four tensors, then come labels and counted tokens."""
        return 6 if self is Channel.BOUNDARY else self.tensors


class Message:
    """A message that is handled whenever it comes, until the run has ended."""

    channel: ClassVar[Channel] = Channel.CONTROL
    after_end: ClassVar[bool] = False
    """Whether it is handled after the closing decision, too."""
    members_only: ClassVar[bool] = False
    """Whether it is ignored if its sender is no member of the committed view."""
    is_direct: ClassVar[bool] = False
    """Whether it takes a link to its receiver in a large mesh, too; see `large_mesh/`. Tensors always do."""


class AskingMessage(Message):
    """A request to all participants. A sender that does not know the newest decision gets it."""

    slot: int
    """The newest decision that the sender knows."""


class SlotMessage(Message):
    """A message about one slot. If the slot is decided, it is ignored; if it is a later one, it is kept until then."""

    slot: int
    """The slot that is to be decided."""
    is_answer: ClassVar[bool] = False
    """Whether it answers the slot's leader. The sender of any other message about a decided slot gets the decision."""
    after_update: ClassVar[bool] = False
    """Whether it is kept until a decided update is in the shards, and their parameters are hashed."""
    from_leader: ClassVar[bool] = False
    """Whether only a slot's leader sends it. For a later slot, the leader is asked for the decisions until then."""


class StepMessage(Message):
    """A message about the work of one step, from a member. About an earlier step it is ignored; about a later one it is
    kept until then."""

    step_id: int
    needs_parameters: ClassVar[bool] = False
    """Whether it is kept until the shards hold the step's parameters."""
