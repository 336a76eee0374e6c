"""Puts the commits that several participants report into order.

`RunMonitor` polls every participant, so a commit's record may arrive twice, late or never. Records are ordered by (era,
step), where the *era* counts the rollbacks so far.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.timeline import Returns

COMMIT_GAP_S = 5.0
"""How long to wait for a commit that only a lost participant may have seen, before it is skipped."""


class CommitOrder:
    """Holds each record back until all earlier ones have been passed on.

    Args:
        first_commit: number of the step that the run begins with.
    """

    def __init__(self, first_commit: int) -> None:
        self._records: dict[tuple[int, int], CommitRecord] = {}
        """(era, step) -> record that was not passed on yet."""
        # The era and the step of the next record to pass on.
        self.era = 0
        self.step = first_commit
        self._gap_since: float | None = None
        self._rollbacks: Returns = ()

    def note_rollbacks(self, rollbacks: Returns) -> None:
        """Record a decision's list of rollbacks. It says where each era ends, so that no further record is awaited."""
        self._rollbacks = max(self._rollbacks, rollbacks, key=len)

    def add(self, records: Iterable[CommitRecord]) -> None:
        """Queue records, except those whose turn has passed: repeats, and commits that a rollback has given up."""
        for record in records:
            if (record.era, record.step) >= (self.era, self.step):
                self._records.setdefault((record.era, record.step), record)

    def due(self, now: float, *, skip_gaps: bool = False) -> Iterator[CommitRecord]:
        """Yield the next records. A missing one is skipped after COMMIT_GAP_S, or at once with `skip_gaps`."""
        while self._records:
            if self.era < len(self._rollbacks) and self.step >= self._rollbacks[self.era][0]:
                # A rollback is (the step that it has interrupted, the commit to which the run has returned).
                self.step = self._rollbacks[self.era][1]
                self.era += 1
                continue
            if (self.era, self.step) not in self._records:
                self._gap_since = self._gap_since or now
                if now - self._gap_since < COMMIT_GAP_S and not skip_gaps:
                    return
                self.era, self.step = min(self._records)
            self._gap_since = None
            yield self._records.pop((self.era, self.step))
            self.step += 1
