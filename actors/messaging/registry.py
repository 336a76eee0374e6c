"""The messages of a participant on the wire. How each of them travels is declared beside its class."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

# These modules define the message classes that `Message` knows.
import actors.steps.averaging.messages
import actors.steps.checks.messages
import actors.steps.consensus.leader_messages
import actors.steps.consensus.membership_messages
import actors.steps.consensus.messages
import actors.steps.consensus.transfer_messages
import actors.steps.durability.messages
import actors.steps.forwarding.messages
import actors.steps.pipeline.messages
import actors.steps.state_transfer.messages  # noqa: F401
from actors.interface.spec import ParticipantSections
from actors.keeping.listing import FilesKept
from actors.steps.schema.message import Channel, Message
from actors.transport.wire.schema import Lane, MessageRegistry, TrafficClass
from sharding.extensions import Hook

TRAFFIC = {
    Channel.CONTROL: TrafficClass.CONTROL,
    Channel.BOUNDARY: TrafficClass.BOUNDARY,
    Channel.AVERAGING: TrafficClass.AVERAGING,
    Channel.CATCH_UP: TrafficClass.BACKGROUND,
}
"""What the bytes of each channel are counted as."""
_EXTENSIONS: Hook[Callable[[ParticipantSections | None], list[type]]] = Hook(
    "actors", "participant_hooks", "message_kinds"
)
"""Returns an extension's message classes for a run, or all of them for None. Each has a `channel`, as `Message` has."""


def message_classes(base: type[Message] = Message) -> list[type[Message]]:
    """Return all message classes, in the order of their names."""
    found = [one for derived in base.__subclasses__() for one in (message_classes(derived) or [derived])]
    return sorted(found, key=lambda one: one.__name__)


CONTROL = tuple(kind for kind in message_classes() if kind.channel is Channel.CONTROL)
BACKGROUND = tuple(kind for kind in message_classes() if kind.channel is Channel.CATCH_UP)


def build_registry(run: ParticipantSections | None = None) -> MessageRegistry:
    """Return the registry of the core's messages, with those that extensions use in this run, or else in any."""
    kinds: list[Any] = [*message_classes(), FilesKept]
    for message_kinds in _EXTENSIONS.all():
        kinds += message_kinds(run)
    return _registry_of(tuple(kinds))


@cache  # a simulation starts thousands of participants in one process
def _registry_of(kinds: tuple[Any, ...]) -> MessageRegistry:
    registry = MessageRegistry()
    for kind in kinds:
        registry.message(
            kind=kind.__name__.lower(),
            lane=Lane.CONTROL if kind.channel is Channel.CONTROL else Lane.BULK,
            traffic=TRAFFIC[kind.channel],
            tensors=kind.channel.tensors,
            max_tensors=kind.channel.max_tensors,
            background=kind in BACKGROUND,
        )(kind)
    return registry
