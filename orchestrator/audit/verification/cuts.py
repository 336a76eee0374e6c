"""Checks a training that labs have continued with other cuts: every run's decisions, and that the runs join."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.consensus.timeline import timeline_of
from orchestrator.audit.verification.contributions import Contribution, contributions, parameters_of
from orchestrator.audit.verification.progress import Shown, not_shown
from orchestrator.environment.output.ranges import Ranges
from orchestrator.ledger.cuts import CUTS, begins_training, earlier_runs, first_commit, first_timeline, resumed_timeline
from orchestrator.ledger.ledger_file import Ledger
from orchestrator.ledger.proofs.proven_run import ProvenRun, follow
from orchestrator.telemetry.records.eras import first_era
from orchestrator.telemetry.records.genesis import Genesis, LedgerError
from orchestrator.telemetry.report.step_series import MAX_GAPS


@dataclass(frozen=True)
class _Part:
    genesis: Genesis
    decisions: Iterable[ProvenDecision]
    run: ProvenRun
    end: int | None
    """The commit up to which its steps count; None for the newest run."""

    def counts(self, step: int) -> bool:
        return self.end is None or step < self.end

    def leads_to(self, later: Genesis) -> bool:
        """Whether a later run begins with a commit of this one, and not with that step of a run in between."""
        commit = first_commit(later)
        decision = self.run.commits.get(commit - 1)
        rollbacks = () if decision is None else decision.rollbacks
        is_same_start = commit == first_commit(self.genesis)  # this run has added no step
        return is_same_start or timeline_of(rollbacks, commit, first_timeline(self.genesis)) == resumed_timeline(later)


class ProvenTraining:
    """The newest run of a report, with the earlier cuts that lead to it. Most runs have none. Raises LedgerError.

    Args:
        folder: of the report.
        genesis: of its newest run, which the caller has checked.
        decisions: of that run.
        run: what they prove.
        shown: wraps the decisions of each earlier cut, to show how far they are read.
    """

    def __init__(
        self,
        folder: Path,
        genesis: Genesis,
        decisions: Iterable[ProvenDecision],
        run: ProvenRun,
        shown: Shown = not_shown,
    ) -> None:
        self._parts = [_Part(genesis, decisions, run, None)]
        ledgers = {}
        for path in (folder / CUTS).glob("t*") if first_era(genesis.settings) else ():
            with contextlib.suppress(LedgerError, OSError):  # its steps are then named as missing
                ledger = Ledger(path)
                ledgers[ledger.genesis.config_hash] = ledger
        for earlier, end in earlier_runs(genesis, [ledger.genesis for ledger in ledgers.values()]):
            earlier.check(earlier.authority)  # `earlier_runs` has compared the owners
            of_cut = shown(ledgers[earlier.config_hash])
            self._parts.insert(0, _Part(earlier, of_cut, follow(earlier, of_cut), end))
        self.behind = Ranges()
        """After `records`: see `Coverage.behind`."""

    @property
    def cuts(self) -> int:
        """The number of its runs."""
        return len(self._parts)

    @cached_property
    def steps(self) -> int:
        """The number of steps that have trained the model."""
        *earlier, newest = self._parts
        return newest.run.steps + sum(sum(map(part.counts, part.run.commits)) for part in earlier)

    @cached_property
    def run(self) -> ProvenRun:
        """The newest run, with the counts, the rollbacks and the first problem of all."""
        newest = self._parts[-1]
        if not first_era(newest.genesis.settings):
            return newest.run
        first = first_commit(self._parts[0].genesis)
        run = replace(
            newest.run,
            decisions=sum(part.run.decisions for part in self._parts),
            rollbacks=tuple(step for part in self._parts for step in (*part.run.rollbacks, *self._given_up(part))),
            span=max(newest.run.commits, default=first_commit(newest.genesis)) - first,
        )
        if not begins_training(self._parts[0].genesis):
            return replace(run, problem=f"no decisions of the cuts before step {first} are here", has_gap=True)
        for part, later in pairwise(self._parts):
            assert part.end is not None
            if part.run.problem:
                return replace(run, problem=part.run.problem, has_gap=part.run.has_gap)
            if lacking := set(range(first_commit(part.genesis), part.end)).difference(part.run.commits):
                return replace(run, problem=f"the decision of step {min(lacking) + 1} is not here", has_gap=True)
            if not part.leads_to(later.genesis):
                return replace(run, problem=f"the decision of step {part.end} is not here", has_gap=True)
        return run

    @staticmethod
    def _given_up(part: _Part) -> list[int]:
        """Return the step from which the next cut has given up this run's steps, if it has."""
        return [step for step in part.run.commits if not part.counts(step)][:1]

    def records(self, report: Mapping[str, Any]) -> Iterator[CommitRecord]:
        """Yield the records with which a report has to agree, with the eras that it has for them."""
        for part in self._parts:
            offset = first_era(part.genesis.settings)
            steps = [{"step": one["step"], "era": one.get("era", 0) - offset} for one in report["steps"]]
            coverage = Coverage({**report, "steps": steps}, part.run, part.decisions)
            for record in coverage.records():
                if part.counts(record.step):
                    yield replace(record, era=record.era + offset) if offset else record
            for first, last in coverage.behind.ranges():
                for step in range(first, last + 1):
                    if part.counts(step - 1):
                        self.behind.add(step)

    def contributions(self) -> Sequence[Contribution]:
        """Return what each key has contributed over all cuts, the largest first."""
        found: dict[str, Contribution] = {}
        for part in self._parts:
            for one in contributions(part.run, parameters_of(part.genesis), part.end):
                total = found.setdefault(one.peer_id, Contribution(one.name, one.peer_id))
                total.stages |= one.stages
                total.microbatches += one.microbatches
                total.work += one.work
                total.confirmed += one.confirmed
                for stage, tokens in one.tokens.items():
                    total.tokens[stage] = total.tokens.get(stage, 0) + tokens
        return sorted(found.values(), key=lambda one: (-one.work, one.name))


# Finds the steps that a report claims to have. One that was written before the run's last decision is only behind.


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
