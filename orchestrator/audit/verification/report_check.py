"""Comparing a report with the decisions of its run."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from actors.interface.serve_config import SHARED_SERVE_SETTINGS
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.config.loading import MEASURED_SETTINGS
from orchestrator.environment.output.files import plain
from orchestrator.environment.output.ranges import Ranges
from orchestrator.ledger.proofs.proven_run import ProvenRun
from orchestrator.migrations.setting_names import NEW_NAMES, with_old_names
from orchestrator.migrations.stored_settings import completed_sections
from orchestrator.telemetry.format.set_losses import set_figures
from orchestrator.telemetry.records.genesis import Genesis
from orchestrator.telemetry.report.step_series import STEP_PEAKS, VALIDATION_PEAKS, step_entry
from orchestrator.telemetry.report.thinned_series import MAX_POINTS, Measure, ThinnedSeries, can_be_thinned
from orchestrator.telemetry.report.totals import StepFigures, StepSums, totals

UNSIGNED = ("outcome", "failure", "steps_lost")
"""Totals that do not follow from the committed steps."""
LOCAL = ("checkpoint", "data")
"""Sections of the config that a site may write in another way than the run has agreed on."""
UNSIGNED_SETTINGS = (
    "model.pretrained",
    "model.config",
    "model.revision",
    "model.adapter",
    *MEASURED_SETTINGS,
    *(old for old, new in NEW_NAMES.items() if "local." in new),
)
"""Each site has its own: where the model's files are, its measured costs, and the old names of settings in `local`."""
ROUNDED = ("seconds", "tokens_per_s")
"""Totals whose last digits depend on the order of the sum."""
DETAILS = ("stages", "counted", "hashes", "throughput")
"""The fields of a step that only the details of its decision prove."""


def differences(
    report: Mapping[str, Any], genesis: Genesis, run: ProvenRun, records: Iterable[CommitRecord] | None = None
) -> list[str]:
    """Return what the report says otherwise than the run's decisions, as sentences.

    records: the single steps that the report has to have; by default all that are proven.
    """
    if records is None:
        decided = (decision.record for decision in run.commits.values() if decision.record is not None)
        records = (step for whole in decided for step in whole.single_steps())
    found = [*_settings(report, genesis), *_details(genesis, run)]
    return found if run.has_gap else [*found, *_steps(report, run, records), *_outcome(report, run)]


def _settings(report: Mapping[str, Any], genesis: Genesis) -> Iterator[str]:
    if report["run_id"] != genesis.run_id:
        yield f"It is the report of run {report['run_id']}, and the decisions are those of run {genesis.run_id}."
    signed = plain(genesis.settings)
    implied = plain(with_old_names(completed_sections(signed)))  # a report may lack these, but has no other values
    for section, agreed in signed.items():
        shown = report["config"].get(section, {})
        meant = implied[section] | agreed  # a migration changes or drops what the report has as it was signed
        for key, value in meant.items() if section not in LOCAL else ():
            is_signed = key in agreed or (key in shown and f"{section}.{key}" not in UNSIGNED_SETTINGS)
            is_signed &= section != "serve" or key in SHARED_SERVE_SETTINGS  # each site has its own gateway
            if is_signed and shown.get(key) != value:
                yield f"{section}.{key} is {shown.get(key)} in the report, and was {value} in the run."


def _details(genesis: Genesis, run: ProvenRun) -> Iterator[str]:
    """Yield a complaint for each range of steps whose decisions lack their details.

    Only a guest of a large run does not get the details. Without them, a report could credit anybody.
    """
    for first, last in run.abridged if genesis.is_known else ():
        steps = f"step {first}" if first == last else f"steps {first} to {last}"
        yield f"The decisions lack who has counted what in {steps}, so that is not proven."


class SeriesCheck[T]:
    """Compares `steps` or `validation` of a report with the proven points, which it takes in order.

    A thinned series must have the last point, and the first one and the peaks of each interval.

    Args:
        what: a point is called, before its step.
        shown: the report's points.
        every: width of the intervals, as the report states it.
        peaks: by which the series is thinned.
        run: its decisions.
    """

    def __init__(
        self, what: str, shown: Sequence[Mapping[str, Any]], every: int, peaks: Sequence[Measure[T]], run: ProvenRun
    ) -> None:
        self._what = what
        self._rollbacks = run.rollbacks
        self._unmatched = {point["step"]: point for point in shown}
        self._absent = Ranges()
        self._wrong = list[str]()
        if len(self._unmatched) < len(shown):
            self._wrong.append("The report has a step more than once.")
        if every != 1 and not can_be_thinned(every, run.span):
            self._wrong.append(
                f"The report is thinned to intervals of {every} steps, and the run is too short for that."
            )
            every = 1
        self._selection = ThinnedSeries(peaks, every=every) if every > 1 else None
        self._found: set[int] = set()
        self._last = -1
        self._count = 0

    def shown(self, step: int) -> Mapping[str, Any] | None:
        """Return the report's point of a step that was not taken yet."""
        return self._unmatched.get(step)

    def take(self, key: tuple[int, int], point: T, entry: Mapping[str, Any]) -> None:
        """Take the next proven point, and its entry as a report would have it."""
        step = self._last = key[0]
        self._count += 1
        if (shown := self._unmatched.pop(step, None)) is not None:
            self._wrong += _values(f"{self._what} {step}", shown, plain(entry))
            self._found.add(step)
        elif self._selection is None:
            self._absent.add(step)
        if self._selection is not None:
            self._selection.put(key, point)

    def differences(self) -> Iterator[str]:
        """Yield what is wrong, after all points were taken."""
        yield from self._wrong
        if self._selection is not None:
            if self._count <= MAX_POINTS and not self._rollbacks:
                yield f"The report has thinned a series of only {self._count} points."
            every = self._selection.every
            cut = {step // every for step in self._rollbacks}  # steps that were given up may have been their peaks
            needed = {step for step, _ in self._selection.selected() if step // every not in cut or step % every == 0}
            for step in {*needed, self._last} - {-1} - self._found:
                self._absent.add(step)
        for first, last in self._absent.ranges():
            rest = "" if first == last else f", and so are all up to step {last}"
            yield f"{self._what} {first} is missing in the report{rest}."
        for step in sorted(self._unmatched):
            yield f"{self._what} {step} is in the report, and in no decision."


def _steps(report: Mapping[str, Any], run: ProvenRun, records: Iterable[CommitRecord]) -> Iterator[str]:
    """Compare series and totals with the decisions. Only the times of the steps are taken as they are."""
    series = report.get("series", {})
    steps = SeriesCheck("step", report["steps"], series.get("steps_every", 1), STEP_PEAKS, run)
    held_out = SeriesCheck(
        "the validation before step", report["validation"], series.get("validation_every", 1), VALIDATION_PEAKS, run
    )
    sums = StepSums()
    timed = list[dict[str, Any]]()
    validation = list[dict[str, Any]]()
    present = Ranges()
    for record in records:
        key = (record.step, record.commit)
        present.add(record.step)
        sums.add(figures := StepFigures.of(record))
        if figures.trains:
            shown = steps.shown(record.step)
            entry = step_entry(record, 0.0 if shown is None else shown["time"])
            if any(first <= record.step <= last for first, last in run.abridged):
                entry = {name: value for name, value in entry.items() if name not in DETAILS}
            steps.take(key, (record, 0.0), entry)
            timed += [] if shown is None else [entry]
        if record.validation_loss is not None:
            validation = [{"step": record.step, "loss": record.validation_loss, **set_figures(record.set_losses)}]
            if (held_out.shown(record.step) or {}).keys() & {"margin", "accuracy"}:
                validation[0] |= record.validation_tally.figures()
            held_out.take(key, record.validation_loss, validation[0])
    yield from steps.differences()
    yield from held_out.differences()
    if series:
        missing = sum(last - first + 1 for first, last in present.gaps())
        yield from _values("the series", series, {"thinned": series["steps_every"] > 1, "steps_missing": missing})
    proven = plain(totals(timed, validation, sums))
    if run.abridged or (not series and "microbatches_by_participant" not in report["totals"]):
        del proven["microbatches_by_participant"]
    yield from _totals(report["totals"], proven)


def _totals(shown: Mapping[str, Any], proven: dict[str, Any]) -> Iterator[str]:
    for key in ROUNDED:
        if isinstance(shown.get(key), float) and proven[key] is not None and math.isclose(shown[key], proven[key]):
            del proven[key]
    return _values("the totals", shown, {key: value for key, value in proven.items() if key not in UNSIGNED})


def _values(where: str, shown: Mapping[str, Any], proven: Mapping[str, Any]) -> Iterator[str]:
    for key, value in proven.items():
        if shown.get(key) != value:
            yield f"{where}: {key} is {shown.get(key)} in the report, and was {value} in the run."
    if shown.get("dropped_tokens") and "dropped_tokens" not in proven:  # reports leave a 0 out
        yield f"{where}: dropped_tokens is {shown['dropped_tokens']} in the report, and was 0 in the run."


def _outcome(report: Mapping[str, Any], run: ProvenRun) -> Iterator[str]:
    if report["totals"].get("outcome") == "finished" and not run.finished:
        yield "The report says that the run has finished, and no decision does."
