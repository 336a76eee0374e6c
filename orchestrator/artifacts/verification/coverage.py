"""Finds the steps that a report claims to have. One that was written before the run's last decision is only behind."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from typing import Any

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.proof import ProvenDecision
from orchestrator.artifacts.verification.proven_run import ProvenRun
from orchestrator.environment.output.ranges import Ranges
from orchestrator.telemetry.report.step_series import MAX_GAPS


class Coverage:
    """Selects the proven records with which a report has to agree, in its series and in its totals.

    Args:
        report: the content of report.json.
        run: what its decisions prove.
        decisions: from which `run` was made.
    """

    def __init__(self, report: Mapping[str, Any], run: ProvenRun, decisions: Iterable[ProvenDecision]) -> None:
        self._run = run
        self._decisions = decisions
        self._eras = {one["step"]: one.get("era", 0) for one in report["steps"]}
        self._shown = {*self._eras, *(one["step"] for one in report["validation"])}
        series = report.get("series", {})
        self._gaps = series.get("missing_ranges", ())
        self._has_more_gaps = len(self._gaps) >= MAX_GAPS and not series["thinned"]
        self._is_finished = report["totals"].get("outcome") == "finished"
        self._first = min(self._shown, default=math.inf)
        self._last = max([*self._shown, *(last + 1 for _, last in self._gaps)], default=-1)
        self.behind = Ranges()
        """After `records`: the steps, from 1, that the report lacks or has as they were before a rollback."""

    def records(self) -> Iterator[CommitRecord]:
        """Yield the records of single steps, in order."""
        newest_era = math.inf if self._is_finished else max(self._eras.values(), default=0)
        returns = self._returns(newest_era)
        for proven in islice(self._decisions, self._run.decisions):
            slot = proven.decision.slot
            whole = proven.decision.record
            for record in whole.single_steps() if whole is not None else ():
                undone = [is_known for at, step, is_known in returns if at >= slot and record.step >= step]
                if record.step in self._eras:
                    is_covered = self._eras[record.step] == record.era
                else:
                    is_covered = record.era <= newest_era and not any(undone) and self._claims(record.step)
                if is_covered:
                    yield record
                if record.tokens and is_covered == bool(undone):
                    self.behind.add(record.step + 1)

    def _returns(self, newest_era: float) -> list[tuple[int, int, bool]]:
        """Return slot and step of each rollback, and whether the report has a step that came after it."""
        run = self._run
        known_slot = 0
        for proven in islice(self._decisions, run.decisions if run.rollbacks else 0):
            if (record := proven.decision.record) is not None and record.era <= newest_era:
                known_slot = proven.decision.slot
        return [(slot, step, slot < known_slot) for slot, step in zip(run.rollback_slots, run.rollbacks, strict=True)]

    def _claims(self, step: int) -> bool:
        if step < self._first or (step > self._last and not self._is_finished):
            return False
        if self._has_more_gaps and step < self._last:
            return False
        return not any(first <= step <= last for first, last in self._gaps)
