"""The committed steps of a report: exact totals of all, and the records of a bounded number.

A long run has too many steps for a report, so its series are *thinned*; see `thinned_series`. Records may also arrive
twice, or be undone by a rollback, which begins a new *era*. To keep the totals exact all the same, `StepSeries` notes
what each step has added to them in a `StepTable`, which pages to disk. The *closing* record of a run only validates.
"""

from __future__ import annotations

import dataclasses
import json
import os
import tempfile
import weakref
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import IO, Any

from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.environment.output.ranges import Ranges
from orchestrator.telemetry.format.set_losses import set_figures
from orchestrator.telemetry.report.thinned_series import Key, Measure, ThinnedSeries
from orchestrator.telemetry.report.totals import StepFigures, StepSums
from sharding.plan.pairs import NO_TALLY, PairTally

PAGE_STEPS = 256
CACHED_PAGES = 5
"""The number of cached pages. With these, a run of up to 1,024 steps needs no file."""
Timed = tuple[CommitRecord, float]
"""A record and the Unix time at which it was received."""
STEP_PEAKS: tuple[Measure[Timed], ...] = (
    lambda timed: timed[0].loss,
    lambda timed: timed[0].grad_norm,
    lambda timed: timed[0].seconds,
)
VALIDATION_PEAKS: tuple[Measure[float], ...] = (lambda loss: loss, lambda loss: -loss)
MAX_GAPS = 100
"""Ranges of missing steps that a report names. It counts all."""


class StepTable:
    """A line of text for every step of a run, in a temporary file. Memory holds only the pages that were used last.

    Maps (step, commit) to a line. While the file cannot be written, its pages stay in memory.
    """

    def __init__(self) -> None:
        self._cache: dict[int, dict[str, str]] = {}
        """Number -> page; the one that was used last is last."""
        self._changed: set[int] = set()
        self._places: dict[int, tuple[int, int]] = {}
        """Number of a page -> offset and length in the file."""
        self._file: IO[bytes] | None = None
        self._end = 0
        self._earlier: Collection[int] = ()
        self._read_earlier: Callable[[int], dict[str, str]] = lambda number: {}

    def go_on_after(self, numbers: Collection[int], read: Callable[[int], dict[str, str]]) -> None:
        """Begin with the pages of an earlier process. Each is read when it is first needed."""
        self._earlier = numbers
        self._read_earlier = read

    def get(self, step: int, commit: int) -> str | None:
        """Return a line; None if there is none."""
        return self._page(step // PAGE_STEPS).get(f"{step} {commit}")

    def put(self, step: int, commit: int, line: str) -> None:
        """Add or replace a line."""
        self._page(step // PAGE_STEPS)[f"{step} {commit}"] = line
        self._changed.add(step // PAGE_STEPS)

    def delete(self, step: int, commit: int) -> None:
        """Delete a line that is there."""
        del self._page(step // PAGE_STEPS)[f"{step} {commit}"]
        self._changed.add(step // PAGE_STEPS)

    def lines_from(self, first: int) -> Iterator[tuple[int, int, str]]:
        """Yield step, commit and line from this step on. The caller may delete them meanwhile."""
        for number in sorted(
            page for page in {*self._places, *self._cache, *self._earlier} if page >= first // PAGE_STEPS
        ):
            for key, line in list(self._page(number).items()):
                step, commit = map(int, key.split())
                if step >= first:
                    yield step, commit, line

    def _page(self, number: int) -> dict[str, str]:
        page = self._cache.pop(number, None)
        if page is None:
            self._make_room()
            page = self._read(number)
        self._cache[number] = page
        return page

    def _read(self, number: int) -> dict[str, str]:
        if self._file is None or number not in self._places:
            return self._read_earlier(number) if number in self._earlier else {}
        offset, length = self._places[number]
        page: dict[str, str] = json.loads(zlib.decompress(os.pread(self._file.fileno(), length, offset)))
        return page

    def _make_room(self) -> None:
        while len(self._cache) >= CACHED_PAGES:
            oldest = next(iter(self._cache))
            if oldest in self._changed and not self._write(oldest):
                return
            self._changed.discard(oldest)
            del self._cache[oldest]

    def _write(self, number: int) -> bool:
        """Append a page, so that a write that fails damages nothing; return whether it has succeeded."""
        data = zlib.compress(json.dumps(self._cache[number]).encode())
        try:
            if self._file is None:
                self._file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115  it lives as long as the table
                weakref.finalize(self, self._file.close)
            if os.pwrite(self._file.fileno(), data, self._end) < len(data):
                return False
        except OSError:
            return False
        self._places[number] = (self._end, len(data))
        self._end += len(data)
        return True


class StepSeries:
    """Takes records in any order; see `Report` for repeats and rollbacks.

    The figures of every step are in a `StepTable`, so that a step which is thinned out is still recognised when it is
    repeated, and subtracted from the totals when it is given up.

    For example, era 0 has steps 0 to 9, and a rollback begins era 1 at step 7. The first record of era 1 subtracts
    steps 7 to 9, which count as `steps_lost`. A record of era 0 for step 8 that arrives after that is refused.
    """

    def __init__(self) -> None:
        self._steps = ThinnedSeries(STEP_PEAKS, extremes=(lambda timed: timed[1], lambda timed: -timed[1]))
        self._validation = ThinnedSeries(VALIDATION_PEAKS)
        self._tallies: dict[Key, PairTally] = {}
        """In preference tuning: the margin and accuracy of each validation that is kept."""
        self._set_losses: dict[Key, tuple[float, ...]] = {}
        """In a run that teaches lessons: the three losses of each validation that is kept."""
        self._closing = ThinnedSeries[Timed](())
        self._table = StepTable()
        self._present = Ranges()
        self._eras: dict[int, int] = {}
        """Era -> its first step."""
        self._newest_era = 0
        self.sums = StepSums()
        self.steps_lost = 0

    def go_on_after(self, pages: Collection[int], read: Callable[[int], Iterable[CommitRecord]]) -> None:
        """Continue after a cached report was restored (`snapshot.py`), which has the sums but not the `StepTable`.

        The table's `pages` are rebuilt when first needed. `read` yields the journal's records for a page's number.
        """
        eras = dict(self._eras)  # a later rollback has to find the steps that it subtracts

        def page(number: int) -> dict[str, str]:
            counted = (record for record in read(number) if not _is_given_up(record, eras))
            return {f"{record.step} {record.commit}": json.dumps(StepFigures.of(record)) for record in counted}

        self._table = StepTable()
        self._table.go_on_after(pages, page)

    def add(self, record: CommitRecord, at: float) -> bool:
        """Add a record. Return False if it is already known, or a rollback has given it up."""
        key = (record.step, record.commit)
        figures = StepFigures.of(record)
        line = json.dumps(figures)
        series = self._steps if figures.trains else self._closing
        kept = series.get(key)
        is_repeat = _same(kept[0], record) if kept is not None else self._table.get(*key) == line
        if is_repeat:
            return False
        if record.era < self._newest_era and _is_given_up(record, self._eras):
            return False
        self._begin_era(record)
        if (known := self._figures(key)) is not None:
            self._remove(key, known)
        self._table.put(*key, line)
        series.put(key, (record, at))
        if record.validation_loss is not None:
            self._validation.put(key, record.validation_loss)
        if record.validation_tally.pairs:
            tallies = self._tallies | {key: record.validation_tally}
            self._tallies = {
                kept_key: tallies[kept_key] for kept_key, _ in self._validation.items() if kept_key in tallies
            }
        if record.set_losses:
            known_losses = self._set_losses | {key: record.set_losses}
            self._set_losses = {
                kept_key: known_losses[kept_key] for kept_key, _ in self._validation.items() if kept_key in known_losses
            }
        self._present.add(record.step)
        self.sums.add(figures)
        return True

    def time_of(self, record: CommitRecord) -> float:
        """Return when a record was received; 0 if it is not kept."""
        key = record.step, record.commit
        _, at = self._steps.get(key) or self._closing.get(key) or (record, 0.0)
        return at

    def lacks(self, record: CommitRecord) -> bool:
        """Whether no record of this commit is known, or only one from before a rollback."""
        known = self._figures((record.step, record.commit))
        return known is None or known.era < record.era

    def _figures(self, key: Key) -> StepFigures | None:
        line = self._table.get(*key)
        return None if line is None else StepFigures(*json.loads(line))

    def _begin_era(self, record: CommitRecord) -> None:
        """Remove the records that a rollback has made obsolete."""
        if record.era == 0 or self._eras.get(record.era, record.step + 1) <= record.step:
            return
        self._eras[record.era] = record.step
        self._newest_era = max(self._newest_era, record.era)
        for step, commit, line in self._table.lines_from(record.step):
            if (figures := StepFigures(*json.loads(line))).era < record.era:
                self._remove((step, commit), figures)
                self.steps_lost += figures.trains
        self._restore_validation(record.step)

    def _restore_validation(self, end: int) -> None:
        """Bring back the validations just before a rollback's step: they are the newest now, but may be thinned out."""
        kept = [step for (step, _), _ in self._validation.items() if step < end]
        if not kept or self._validation.every <= 1:
            return
        for step, commit, line in self._table.lines_from(kept[-1]):
            if (loss := StepFigures(*json.loads(line)).validation_loss) is not None:
                self._validation.put((step, commit), loss)

    def _remove(self, key: Key, figures: StepFigures) -> None:
        self._table.delete(*key)
        self._tallies.pop(key, None)
        self._set_losses.pop(key, None)
        for series in (self._steps, self._closing, self._validation):
            series.discard(key)
        self._present.discard(key[0])
        self.sums.add(figures, -1)

    def records(self) -> list[CommitRecord]:
        """Return the records that are kept, by step and commit."""
        kept = dict([*self._steps.items(), *self._closing.items()])
        return [kept[key][0] for key in sorted(kept)]

    def steps(self) -> list[dict[str, Any]]:
        """Return `steps` of report.json."""
        return [step_entry(record, at) for _, (record, at) in self._steps.items()]

    def validation(self) -> list[dict[str, Any]]:
        """Return `validation` of report.json."""
        return [
            {"step": key[0], "loss": loss, **self._tallies.get(key, NO_TALLY).figures()}
            | set_figures(self._set_losses.get(key, ()))
            for key, loss in self._validation.items()
        ]

    @property
    def is_thinned(self) -> bool:
        """Whether some steps are in the totals only."""
        return self._steps.every > 1

    def coverage(self) -> dict[str, Any]:
        """Return how `steps` and `validation` were thinned, and which steps never arrived."""
        gaps = self._present.gaps()
        return {
            "steps_every": self._steps.every,
            "validation_every": self._validation.every,
            "steps_missing": sum(last - first + 1 for first, last in gaps),
            "missing_ranges": gaps[:MAX_GAPS],
        }


def _is_given_up(record: CommitRecord, eras: dict[int, int]) -> bool:
    """Whether a later era has begun at or before the record's step, so that a rollback has undone it."""
    return any(record.era < era and record.step >= step for era, step in eras.items())


def _same(record: CommitRecord, other: CommitRecord) -> bool:
    """Whether two records are equal, with NaN equal to NaN: a diverged run reports it repeatedly.

    A record from the journal may have no profiles.
    """
    if not (record.profiles and other.profiles):
        record = dataclasses.replace(record, profiles={})
        other = dataclasses.replace(other, profiles={})
    return record == other or repr(record) == repr(other)


def step_entry(record: CommitRecord, at: float) -> dict[str, Any]:
    """Return a step as report.json has it."""
    return {
        "step": record.step,
        "commit": record.commit,
        "time": at,
        "loss": record.loss,
        **record.tally.figures(),
        "grad_norm": record.grad_norm,
        **({} if record.max_attention_logit is None else {"max_attention_logit": record.max_attention_logit}),
        **({"metrics": dict(record.metrics)} if record.metrics else {}),
        "clip_factor": record.clip_factor,
        "lr": record.lr,
        "tokens": record.tokens,
        **({"codec_learned": True} if record.codec_learned else {}),
        **({"dropped_tokens": record.dropped_tokens} if record.dropped_tokens else {}),
        "seconds": record.seconds,
        "work_seconds": record.work_seconds,
        "boundary_bytes": sum(record.boundary_bytes.values()),
        "boundary_bytes_by_boundary": dict(sorted(record.boundary_bytes.items())),
        "averaging_bytes": record.averaging_bytes,
        "control_bytes": record.control_bytes,
        **({"direct_bytes": record.direct_bytes} if record.direct_bytes else {}),
        "leader": record.leader,
        "view": record.view,
        "era": record.era,
        "stages": record.stages,
        "counted": record.counted,
        "hashes": record.hashes,
        "throughput": record.throughput,
    } | ({} if record.round is None else {"round": list(record.round)})
