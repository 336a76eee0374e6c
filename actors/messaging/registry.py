"""The messages of training and serving on the wire. How each of them travels is declared beside its class."""

from __future__ import annotations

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
from actors.inference.accounting.messages import AccountingMessage
from actors.inference.serving.messages import ServingMessage
from actors.keeping.listing import FilesKept
from actors.steps.schema.message import Channel, Message
from actors.transport.wire.schema import Lane, MessageRegistry, TrafficClass

TRAFFIC = {
    Channel.CONTROL: TrafficClass.CONTROL,
    Channel.BOUNDARY: TrafficClass.BOUNDARY,
    Channel.AVERAGING: TrafficClass.AVERAGING,
    Channel.CATCH_UP: TrafficClass.BACKGROUND,
}
"""What the bytes of each channel are counted as."""


def message_classes(base: type[Message] = Message) -> list[type[Message]]:
    """Return all message classes, in the order of their names."""
    found = [one for derived in base.__subclasses__() for one in (message_classes(derived) or [derived])]
    return sorted(found, key=lambda one: one.__name__)


CONTROL = tuple(kind for kind in message_classes() if kind.channel is Channel.CONTROL)
BACKGROUND = tuple(kind for kind in message_classes() if kind.channel is Channel.CATCH_UP)


def build_registry() -> MessageRegistry:
    """Return the registry of this protocol version."""
    registry = MessageRegistry()
    kinds: list[type[Message | ServingMessage | AccountingMessage | FilesKept]] = [*message_classes(), FilesKept]
    for kind in (*kinds, *ServingMessage.__subclasses__(), *AccountingMessage.__subclasses__()):
        registry.message(
            kind=kind.__name__.lower(),
            lane=Lane.CONTROL if kind.channel is Channel.CONTROL else Lane.BULK,
            traffic=TRAFFIC[kind.channel],
            tensors=kind.channel.tensors,
            max_tensors=kind.channel.max_tensors,
            background=kind in BACKGROUND,
        )(kind)
    return registry
