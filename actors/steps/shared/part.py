"""The base class of the step protocol's parts, and how a part declares what it handles.

`StepProtocol` consists of many *parts*, each with one job, which share a `StepContext`. A part marks its methods with
the decorators below, and `Dispatcher` builds its routing table from these marks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar, TypeVar

from actors.steps.consensus.schema import Message
from actors.steps.shared.hooks import Hooks
from actors.steps.shared.step_state import StepContext

Handler = TypeVar("Handler", bound=Callable[..., object])


class Part(Hooks):
    """One part of the step protocol at one participant.

    Each message, event and timer belongs to one part, which handles it in a method with one of the decorators below.
    What concerns several parts is a hook (see `Hooks`).
    """

    handlers: ClassVar[dict[type | str, str]] = {}
    """Message class, event class or timer name -> name of the method that handles it."""
    helpers: tuple[Part, ...] = ()
    """Parts that this one owns. They have handlers of their own, but see only the hooks that it passes on."""

    def __init__(self, context: StepContext) -> None:
        self._context = context

    def __init_subclass__(cls) -> None:
        own = {key: name for name, method in vars(cls).items() for key in getattr(method, "handles", ())}
        cls.handlers = {**cls.handlers, **own}


def on_message(*kinds: type[Message]) -> Callable[[Handler], Handler]:
    """Mark the method that handles these messages: `(peer, message)`, with the payload if tensors travel with them."""
    return _handles(*kinds)


def on_chunks(message: type[Message], part: str) -> Callable[[Handler], Handler]:
    """Mark the method that handles a message about chunks if it has this `TransferKind`."""
    return _handles(f"{message.__name__} of {part}")


def on_event(*kinds: type[Any]) -> Callable[[Handler], Handler]:
    """Mark the method that handles these events (`actors.steps.shared.events`): `(event)`."""
    return _handles(*kinds)


def on_timer(*names: str) -> Callable[[Handler], Handler]:
    """Mark the method that is called when a timer expires: `(*key, text)`; the key's first item is one of the names."""
    return _handles(*names)


def _handles(*keys: type | str) -> Callable[[Handler], Handler]:
    def mark(method: Handler) -> Handler:
        method.handles = keys  # type: ignore[attr-defined]
        return method

    return mark
