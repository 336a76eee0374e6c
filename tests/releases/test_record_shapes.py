"""The classes whose values are stored and signed keep their shape, and `digest` keeps its encoding.

A signature covers the order of a record's fields, and the names and defaults of those that were added later. A change
of any of them would make stored ledgers, votes and logs invalid, even if no fixture happens to use that field.

`record_shapes.txt` may get a new class, or a new last field that is left out at its default. No line of it may change.
"""

from __future__ import annotations

import enum
import types
import typing
from dataclasses import MISSING, dataclass, field, fields, is_dataclass

from actors.inference.accounting.key_list import KeyList
from actors.inference.serving.grants import Grant
from actors.interface.tallies import Tally
from actors.participant.storage.acceptor_file import StoredRoster
from actors.steps.consensus.acceptor_state import AcceptorState
from actors.steps.consensus.details import Details
from actors.steps.consensus.digests import digest
from actors.steps.consensus.schema import ADDED
from orchestrator.club.log.changes import Entry
from orchestrator.club.log.messages import Message
from orchestrator.club.log.state import ClubState
from tests.releases.conftest import FOLDER

ROOTS = (AcceptorState, StoredRoster, Details, Tally, KeyList, Grant, ClubState, Entry, Message)
"""Votes and ledgers, the records of serving, and a club's log. All classes that these contain are stored, too."""


def type_name(annotation, shapes):
    """Return an annotation without modules, which may change, and add the classes in it to `shapes`."""
    origin = typing.get_origin(annotation)
    if origin is typing.Literal:
        return " | ".join(map(repr, typing.get_args(annotation)))
    if origin is not None:
        inner = [type_name(argument, shapes) for argument in typing.get_args(annotation)]
        return (
            " | ".join(inner) if origin in (typing.Union, types.UnionType) else f"{origin.__name__}[{', '.join(inner)}]"
        )
    if annotation is Ellipsis:
        return "..."
    name = "None" if annotation is types.NoneType else annotation.__name__
    if annotation not in shapes and is_dataclass(annotation):
        shapes[annotation] = []
        hints = typing.get_type_hints(annotation)
        shapes[annotation] += [field_line(entry, type_name(hints[entry.name], shapes)) for entry in fields(annotation)]
    elif isinstance(annotation, enum.EnumType):
        shapes[annotation] = [repr(member.value) for member in annotation]
    return name


def field_line(entry, kind):
    default = entry.default if entry.default_factory is MISSING else entry.default_factory()
    line = f"{entry.name}: {kind}"
    if default is not MISSING:
        line += f" = {type(default).__name__}()" if is_dataclass(default) else f" = {default!r}"
    return line + (", left out at its default" if entry.metadata.get("omit_default") else "")


def record_shapes():
    shapes = {}
    for root in ROOTS:
        type_name(root, shapes)
    return sorted("\n    ".join([kind.__name__, *lines]) for kind, lines in shapes.items())


def test_stored_records_have_the_fields_with_which_they_were_signed():
    assert record_shapes() == (FOLDER / "record_shapes.txt").read_text().strip().split("\n\n")


@dataclass(frozen=True)
class Sample:
    number: float
    table: dict[str, tuple[bytes | None, ...]]
    added: bool = field(default=False, metadata=ADDED)


def test_a_digest_has_the_encoding_with_which_releases_have_signed():
    table = {"b": (b"\x01", None), "a": ()}
    assert digest(Sample(2.0, table)).hex()[:32] == "431504c4a0f64729fdf4119bf212d949"
    assert digest(Sample(0.5, table, added=True)).hex()[:32] == "7b48ff8a52c60747fa57db9e3871b323"
