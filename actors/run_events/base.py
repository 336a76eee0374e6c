"""The base of all run events: a kind for programs, typed fields, and one sentence for people.

A participant or the driver reports a *run event* when something happens that a user may want to know, such as a lost
member or a finished checkpoint. Events appear in the terminal, the report and callbacks. The other files of this folder
declare them, by topic, with `@event(kind, severity)`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import Any, ClassVar, TypeVar, dataclass_transform


class Severity(StrEnum):
    """How much an event or incident matters to the user."""

    DETAIL = "detail"
    """An event that is of interest only while one looks for a cause."""
    INFO = "info"
    WARNING = "warning"
    """Something went wrong, and the run handles it."""
    ERROR = "error"
    """Something is lost, or needs the user."""


@dataclass(frozen=True)
class RunEvent:
    """Something that a user of the run should know.

    A subclass gets its kind from `@event`, and declares its fields and a `template`. If its wording depends on the
    values, it overrides `sentence` instead. Reports, benchmarks and tests read kind and fields; only the event log
    asks for the sentence.
    """

    kind: ClassVar[str]
    """The name under which reports and tests find the event."""
    severity: ClassVar[Severity] = Severity.DETAIL
    """Events that are part of a larger incident, such as a restart, are details."""
    template: ClassVar[str]
    """The sentence, for `str.format` with the fields. A tuple is written with commas between its items."""

    @property
    def sentence(self) -> str:
        """What happened, in one plain English sentence."""
        values = vars(self)
        lists = {name: ", ".join(map(str, items)) for name, items in values.items() if isinstance(items, tuple | list)}
        return self.template.format_map(values | lists)

    def fields(self) -> dict[str, Any]:
        """Return the typed fields as plain values, for JSON."""
        return asdict(self)


E = TypeVar("E", bound=RunEvent)


@dataclass_transform(frozen_default=True)
def event(kind: str, severity: Severity = Severity.DETAIL) -> Callable[[type[E]], type[E]]:
    """Make a subclass of `RunEvent` a frozen dataclass of this kind and severity."""

    def define(cls: type[E]) -> type[E]:
        cls.kind = kind
        cls.severity = severity
        return dataclass(frozen=True)(cls)

    return define
