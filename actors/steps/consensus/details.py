"""The details of a commit: what each participant has counted, measured and signed.

The details grow with the mesh, so a decision's signed head has only their digest. In a large run only voters get them,
and other members get a `summary`. This module compresses them for the wire, reads them within bounds, and keeps the
newest ones for participants that ask for them.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass, replace
from functools import cached_property

import msgpack

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.digests import digest
from actors.steps.consensus.message_size import MAX_BYTES
from actors.steps.consensus.roster import UNREADABLE
from actors.transport.wire.fields import Budget, converter_for
from actors.unpacking import unpack_untrusted

# Commits whose details a voter keeps: about 200 with 1,000 members.
MAX_KEPT = 1024
MAX_KEPT_BYTES = 32 << 20


class DetailsError(ValueError):
    """Bytes do not stand for the details of a commit."""


@dataclass(frozen=True)
class Details:
    """The whole record, and the receipts."""

    record: CommitRecord
    receipts: dict[int, bytes]

    @cached_property
    def digest(self) -> bytes:
        """The hash that represents the details in the head of a decision."""
        return digest(self)

    @cached_property
    def packed(self) -> bytes:
        """The details as they travel. Names and hashes repeat, so compression halves them."""
        return zlib.compress(msgpack.packb(_CONVERTER.pack(self, Budget())), 1)


_CONVERTER = converter_for(Details)


class DetailsReader:
    """Reads the `packed` details of one message, which inflate to no more than a message may have."""

    def __init__(self) -> None:
        self._bytes_left = MAX_BYTES
        self._entries = Budget()

    def read(self, packed: bytes) -> Details:
        """Return the details. Raises DetailsError."""
        try:
            data = zlib.decompressobj().decompress(packed, max(1, self._bytes_left))
            self._bytes_left -= len(data)
            details: Details = _CONVERTER.unpack(unpack_untrusted(data, strict_map_key=False), self._entries)
        except (*UNREADABLE, zlib.error) as error:
            raise DetailsError(f"the details of a commit cannot be read: {error!r}") from None
        return details


def summary(record: CommitRecord) -> CommitRecord:
    """Return a record without what it says about single participants. It keeps `sources` and suspensions."""
    local = record.local_steps and replace(record.local_steps, counted={}, packed=None, trace=None)
    faults = tuple(entry for entry in record.faults if entry.is_suspended)
    return replace(
        record, counted={}, hashes={}, throughput={}, stages={}, profiles={}, local_steps=local, faults=faults
    )


class KeptDetails:
    """Keeps the details of a large run's last commits, for participants that write the report."""

    def __init__(self) -> None:
        self._packed: dict[int, bytes] = {}
        self._nbytes = 0

    def keep(self, slot: int, details: Details) -> None:
        """Keep the details of the newest commit, and drop the oldest ones beyond the bounds."""
        self._nbytes += len(details.packed) - len(self.of(slot))
        self._packed[slot] = details.packed
        while len(self._packed) > MAX_KEPT or self._nbytes > MAX_KEPT_BYTES:
            self._nbytes -= len(self._packed.pop(next(iter(self._packed))))

    def of(self, slot: int) -> bytes:
        """Return `Details.packed`; empty if they are not kept."""
        return self._packed.get(slot, b"")
