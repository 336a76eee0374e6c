"""The roster of a decision: its fields that grow with the mesh and change rarely, such as members and assignments.

Each field is kept as a list of encoded entries beside its value. So a change encodes and decodes only the entries that
it touches; the rest is copied and hashed at the speed of memory.

A `Roster` has a `_Column` for each field. Its `data` is msgpack, with the fields sorted by name and empty ones left
out:

    | ("assignments", 2) | entry | entry | ("members", 2) | entry | entry | ...

A sender calls `change_from`, and a receiver that has the same base calls `changed`. For members (A, B, C) that become
(A, C, D), the edit is `Edit(dropped=(1,), added={2: D's entry})`. Without the base, `data` and `read` carry it whole.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from operator import attrgetter
from typing import Any, get_args, get_origin, get_type_hints

import msgpack
from blake3 import blake3

from actors.transport.wire.errors import WireError
from actors.transport.wire.fields import Budget, converter_for
from actors.unpacking import unpack_untrusted

MAX_ROSTER_BYTES = 64 << 20
"""The most bytes of all entries. `room.py` refuses newcomers before that."""
UNREADABLE = (WireError, ValueError, TypeError, KeyError, IndexError, RecursionError, msgpack.UnpackException)
"""What decoding raises for bytes that stand for no value."""


class RosterError(ValueError):
    """Bytes, or a change, do not lead to a roster."""


@dataclass(frozen=True)
class Edit:
    """How the entries of one field change."""

    dropped: tuple[int, ...] = ()
    """The former places of the dropped entries."""
    added: dict[int, bytes] = field(default_factory=dict)
    """Place afterwards -> entry."""


@dataclass(frozen=True)
class RosterChange:
    """The difference between two rosters."""

    base: bytes
    """Digest of the one before."""
    edits: dict[str, Edit]
    """Name of a roster's field -> its edit."""

    @property
    def weight(self) -> int:
        """Bytes that it takes of a message, at most."""
        edits = self.edits.values()
        return 64 + sum(64 + 16 * (len(e.dropped) + len(e.added)) + sum(map(len, e.added.values())) for e in edits)


class _Entries:
    """Encodes the entries of a field: the items of a tuple in their order, or those of a dictionary, sorted."""

    def __init__(self, annotation: Any) -> None:
        self.is_dict = get_origin(annotation) is dict
        args = get_args(annotation)
        self._converter = converter_for(tuple[args[0], args[1]] if self.is_dict else args[0])  # type: ignore[valid-type]

    def of(self, value: Any) -> tuple[bytes, ...]:
        return tuple(sorted(map(self._encode, value.items())) if self.is_dict else map(self._encode, value))

    def _encode(self, item: Any) -> bytes:
        entry: bytes = msgpack.packb(self._converter.pack(item, Budget()))
        return entry

    def decode(self, entry: bytes) -> Any:
        """Decode an entry. Refuse any encoding but the usual one, or re-encoding would change the roster's digest."""
        item = self._converter.unpack(unpack_untrusted(entry, strict_map_key=False), Budget())
        if self._encode(item) != entry:
            raise ValueError("an entry is encoded in another way")
        return item


class _Column:
    """One field of a roster."""

    def __init__(self, name: str, form: _Entries, value: Any, entries: tuple[bytes, ...]) -> None:
        self.name = name
        self.form = form
        self.value = value
        self.entries = entries
        self.attributes: dict[str, tuple[Any, ...]] = {}
        """The cache of `Roster.each`: name of an attribute -> its value for each item."""
        data = self.data()
        self.nbytes = len(data)
        self.digest = blake3(data).digest() if data else b""

    def data(self) -> bytes:
        """Return the encoded field. An empty one gives no bytes, so that a later release can add fields."""
        return msgpack.packb((self.name, len(self.entries))) + b"".join(self.entries) if self.entries else b""

    def edit_from(self, before: _Column) -> Edit:
        """Return the edit that turns `before` into this column. If the order has changed, it replaces all entries."""
        old = set(before.entries)
        new = set(self.entries)
        stay = [entry for entry in before.entries if entry in new]
        if stay != [entry for entry in self.entries if entry in old]:  # their order has changed
            old = new = set()
        dropped = tuple(place for place, entry in enumerate(before.entries) if entry not in new)
        return Edit(dropped, {place: entry for place, entry in enumerate(self.entries) if entry not in old})

    def edited(self, edit: Edit) -> _Column:
        """Return a copy with an edit applied. Raises one of `UNREADABLE` if the edit does not fit."""
        form = self.form
        entries = list(self.entries)
        value: Any = dict(self.value) if form.is_dict else list(self.value)
        if min((*edit.dropped, *edit.added), default=0) < 0:
            raise ValueError("a place is negative")
        attributes = {name: list(values) for name, values in self.attributes.items()}
        for place in sorted(set(edit.dropped), reverse=True):
            entry = entries.pop(place)
            del value[form.decode(entry)[0] if form.is_dict else place]
            for values in attributes.values():
                del values[place]
        for place, entry in sorted(edit.added.items()):
            item = form.decode(entry)
            if place > len(entries):
                raise ValueError("a place is beyond the end")
            entries.insert(place, entry)
            around = entries[max(0, place - 1) : place + 2]
            if not form.is_dict:
                value.insert(place, item)
            elif item[0] in value or around != sorted(around):
                raise ValueError("a key is there twice, or not in order")
            else:
                value[item[0]] = item[1]
            for name, values in attributes.items():
                values.insert(place, getattr(item, name))
        column = _Column(self.name, form, value if form.is_dict else tuple(value), tuple(entries))
        column.attributes = {name: tuple(values) for name, values in attributes.items()}
        return column


class Roster:
    """An immutable set of a decision's roster fields. Rosters share the fields in which they are equal."""

    def __init__(self, columns: Iterable[_Column]) -> None:
        self._columns = {column.name: column for column in columns}
        self._change: RosterChange | None = None
        """A cache of the last change that was computed or applied to get this roster."""

    @classmethod
    def empty(cls, owner: type[Any], names: Iterable[str]) -> Roster:
        """Return the roster without entries for these fields of a dataclass: tuples and dictionaries."""
        hints = get_type_hints(owner)
        forms = {name: _Entries(hints[name]) for name in sorted(names)}
        return cls(_Column(name, form, {} if form.is_dict else (), ()) for name, form in forms.items())

    @cached_property
    def digest(self) -> bytes:
        """The hash that represents the roster in the head of a decision."""
        return blake3(b"".join(column.digest for column in self._columns.values())).digest()

    @cached_property
    def nbytes(self) -> int:
        """Length of `data`."""
        return sum(column.nbytes for column in self._columns.values())

    def __len__(self) -> int:
        return sum(len(column.entries) for column in self._columns.values())

    @property
    def values(self) -> dict[str, Any]:
        """Name of a field -> its value."""
        return {name: column.value for name, column in self._columns.items()}

    def each(self, name: str, attribute: str) -> tuple[Any, ...]:
        """Return an attribute of each item of a tuple field. The result is cached, and updated by edits."""
        column = self._columns[name]
        if attribute not in column.attributes:
            column.attributes[attribute] = tuple(map(attrgetter(attribute), column.value))
        return column.attributes[attribute]

    def with_values(self, values: Mapping[str, Any]) -> Roster:
        """Return the roster with these values; this one if they are equal."""
        changed = {
            name: _Column(name, column.form, value, column.form.of(value))
            for name, column in self._columns.items()
            if (value := values[name]) is not column.value and value != column.value
        }
        return Roster({**self._columns, **changed}.values()) if changed else self

    def change_from(self, base: Roster) -> RosterChange:
        """Return what leads from another roster to this one."""
        change = self._change  # read once, since a thread that stores proofs may ask with another base
        if change is None or change.base != base.digest:
            pairs = zip(base._columns.values(), self._columns.values(), strict=True)
            edits = {new.name: new.edit_from(old) for old, new in pairs if old.digest != new.digest}
            change = RosterChange(base.digest, edits)
            self._change = change
        return change

    def exchanged(self, base: Roster, name: str) -> tuple[list[Any], list[Any]]:
        """Return the items of a tuple that only another roster has, and those that only this one has."""
        old = base._columns[name]
        new = self._columns[name]
        if old.digest == new.digest:
            return [], []
        edit = self.change_from(base).edits[name]
        return [old.value[place] for place in sorted({*edit.dropped})], [
            new.value[place] for place in sorted(edit.added)
        ]

    def changed(self, change: RosterChange) -> Roster:
        """Return the roster that a change of this one leads to. Raises RosterError."""
        roster = self._edited(change.edits)
        roster._change = change
        return roster

    def _edited(self, edits: Mapping[str, Edit]) -> Roster:
        try:
            edited = {name: self._columns[name].edited(edit) for name, edit in edits.items()}
        except UNREADABLE as error:
            raise RosterError(f"a change does not fit its roster: {error!r}") from None
        return Roster({**self._columns, **edited}.values())

    def data(self) -> bytes:
        """Return the whole roster as bytes, which `read` decodes."""
        return b"".join(column.data() for column in self._columns.values())

    def read(self, data: bytes) -> Roster:
        """Return the roster that has returned this `data`. Called on the empty one. Raises RosterError."""
        edits = {}
        unpacker = msgpack.Unpacker(max_buffer_size=max(1, len(data)))
        try:
            unpacker.feed(data)
            while unpacker.tell() < len(data):
                name, count = unpacker.unpack()
                edits[name] = edit = Edit()
                for place in range(count):
                    start = unpacker.tell()
                    unpacker.skip()
                    edit.added[place] = data[start : unpacker.tell()]
        except UNREADABLE as error:
            raise RosterError(f"a roster cannot be read: {error!r}") from None
        return self._edited(edits)
