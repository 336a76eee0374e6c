"""Builds the table of all message classes that a participant may send or receive.

The transport needs this *registry* to encode and parse messages. Each class declares a `channel`, from which follow its
*lane* (the link's connection for control messages, or that for tensors), the number of its tensors, and the traffic
class under which its bytes are counted. *Background* messages give way to all others.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from actors.interface.spec import ParticipantSections
from actors.keeping.listing import FilesKept
from actors.keeping.snapshot_choice import SnapshotsKept
from actors.steps.consensus.schema import Channel, Message
from actors.steps.sender_rules import all_rules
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


def message_classes() -> list[type[Message]]:
    """Return the step protocol's message classes, with those of its extensions, in the order of their names."""
    return sorted(all_rules(), key=lambda kind: kind.__name__)


CONTROL = tuple(kind for kind in message_classes() if kind.channel is Channel.CONTROL)
BACKGROUND = tuple(kind for kind in message_classes() if kind.channel is Channel.CATCH_UP)


def build_registry(run: ParticipantSections | None = None) -> MessageRegistry:
    """Return the registry of the core's messages, with those that extensions use in this run, or else in any."""
    kinds: list[Any] = [*message_classes(), FilesKept, SnapshotsKept]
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
