"""The list of all bugs: each way in which one field, or one kind of message, can be wrong for good."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, StrEnum
from functools import cache
from typing import Any, get_args

from actors.messaging.registry import message_classes
from actors.steps.consensus.schema import Message
from tests.worlds.field_subjects import SUBJECTS, DeclaredField, Subject, classes_in, declared_fields

TENSORS = ("tensors",)
"""The path of what travels beside a message."""
ADDRESSES = ("slot", "step_id")
"""These fields say when a message applies. A value far ahead is handled like the next one."""


class Mode(StrEnum):
    """What a bug does to a field, or to a whole message."""

    FALSIFY = "falsify"
    """A near miss: the next integer, three times a float, another hash or member, or one more entry."""
    INFLATE = "inflate"
    """A thousand times each number."""
    WITHHOLD = "withhold"
    """The field is zero or empty. A whole message is not sent."""
    REPEAT = "repeat"
    """The field keeps its first value. A whole message is sent twice, and the one before it once more."""
    FLIP = "flip"
    """The opposite truth value or sign, or all the members that it should not name."""
    INVENT = "invent"
    """A whole message is sent every few seconds, without a cause."""


@dataclass(frozen=True)
class Bug:
    """One fault of a contributor whose program is right in all else."""

    message: type[Message]
    path: tuple[str, ...]
    """The names that lead to the field; empty for the whole message."""
    mode: Mode
    only: Enum | None = None
    """It strikes only in messages with this purpose or phase, where being wrong in all would give it away."""

    @property
    def field(self) -> str:
        """The name of the field, such as `ReadyToCommit.traffic.averaging`."""
        return ".".join((self.message.__name__, *self.path))

    @property
    def subject(self) -> Subject | None:
        """What the field is about; None for a whole message and for tensors."""
        declared = declared_fields(self.message) if self.path else []
        return next((field.subject for field in declared if field.path == self.path), None)

    @property
    def name(self) -> str:
        """Its name, such as `PassLog:withhold` or `Forward.tensors:falsify:validate`."""
        name = f"{self.field}:{self.mode}"
        return name if self.only is None else f"{name}:{self.only.value}"


@cache
def all_bugs() -> dict[str, Bug]:
    """Return name -> bug. Some change nothing in a given run, as when they withhold a field that is empty."""
    return {bug.name: bug for kind in message_classes() for bug in _bugs_of(kind)}


def _bugs_of(kind: type[Message]) -> list[Bug]:
    bugs = [Bug(kind, (), Mode.INVENT)]
    if kind not in SUBJECTS:  # only founders send it
        return bugs
    bugs += [Bug(kind, (), Mode.WITHHOLD), Bug(kind, (), Mode.REPEAT)]
    declared = declared_fields(kind)
    for field in declared:
        bugs += [Bug(kind, field.path, mode) for mode in _modes(field)]
    figures = [Bug(kind, field.path, Mode.INFLATE) for field in declared if field.annotation is float]
    if kind.channel.tensors:
        bugs += [Bug(kind, TENSORS, Mode.FALSIFY), Bug(kind, TENSORS, Mode.REPEAT)]
        figures.append(Bug(kind, TENSORS, Mode.FALSIFY))
    for field in declared:
        if field.path in (("purpose",), ("phase",)):
            bugs += [Bug(kind, bug.path, bug.mode, value) for bug in figures for value in field.annotation]
    return bugs


def _modes(field: DeclaredField) -> list[Mode]:
    if field.subject is Subject.PROVEN:  # any change breaks the proof
        return [Mode.FALSIFY, Mode.WITHHOLD, Mode.REPEAT]
    if classes_in(field.annotation):  # the fields inside it have bugs of their own
        return [Mode.WITHHOLD, Mode.REPEAT]
    types = _plain_types(field.annotation)
    if types == {bool}:
        return [Mode.FLIP, Mode.WITHHOLD, Mode.REPEAT]
    modes = [Mode.FALSIFY, Mode.WITHHOLD, Mode.REPEAT]
    if types & {int, float} and field.path[-1] not in ADDRESSES:
        modes.append(Mode.INFLATE)
    if float in types or (field.annotation == tuple[str, ...] and field.subject is Subject.OTHERS):
        modes.append(Mode.FLIP)
    return modes


def _plain_types(annotation: Any) -> set[Any]:
    arguments = get_args(annotation)
    if not arguments:
        return {annotation} - {type(None), Ellipsis}
    return {found for argument in arguments for found in _plain_types(argument)}
