"""The newest commit records, which a participant keeps for its driver and for a report of its own."""

from __future__ import annotations

from collections import deque
from collections.abc import Sized

from actors.steps.consensus.commit_record import CommitRecord

MAX_RECORDS = 8192
MAX_RECORD_BYTES = 12 << 20
"""Older records are dropped: of 16 members, after about 600 steps. A participant takes over the report within seconds
after its driver is gone. If steps are lost nevertheless, the report names them."""
MIN_RECORDS = 128
"""Stay whatever their size, as a participant that was away learns of many steps at once."""


class RecentRecords(deque[CommitRecord]):
    """Newest last. `append` keeps the bounds."""

    estimated_bytes = 0

    def append(self, record: CommitRecord, /) -> None:
        """Keep a record, and drop the oldest ones beyond the bounds."""
        super().append(record)
        self.estimated_bytes += memory_of(record)
        while len(self) > MAX_RECORDS or (self.estimated_bytes > MAX_RECORD_BYTES and len(self) > MIN_RECORDS):
            self.estimated_bytes -= memory_of(self.popleft())


def memory_of(record: CommitRecord) -> int:
    """Estimate the bytes that a decoded record takes in CPython."""
    named: tuple[Sized, ...] = (
        record.counted,
        record.hashes,
        record.throughput,
        record.stages,
        record.sources,
        record.boundary_bytes,
    )
    size = 1000 + 120 * sum(map(len, named)) + 16 * sum(map(len, record.counted.values()))
    for profile in record.profiles.values():
        size += 600 + 110 * len(profile.arriving)
        if profile.timeline is not None:
            size += 200 + len(profile.timeline.devices) + len(profile.timeline.links)
    return size
