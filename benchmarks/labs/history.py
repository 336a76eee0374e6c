"""What it costs a lab's job to open the report of a short and of a long training, at a start and at a switch.

The product's recorder writes the histories. Their decisions repeat one proof, which opening a report does not check.
"""

from __future__ import annotations

import argparse
import shutil
import time
from dataclasses import replace
from pathlib import Path
from statistics import median

from actors.interface.status import Event
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.proof import ProvenDecision
from orchestrator.ledger.ledger_file import read_ledger
from orchestrator.telemetry.records.genesis import Genesis
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.sinks.recorder import Recorder
from tests.orchestrator.audit.verification.signed_run import SignedRun
from tests.orchestrator.telemetry import runs

SHORT = 1_000
LONG = 100_000
CUT_STEPS = 250
"""About as many as the shipped labs train between two switches."""
EVENT_STEPS = 5
REPEATS = 3


class _Unwritten(Report):
    def write(self, folder: Path | str) -> None:
        """Writing the page at each switch would take most of the time."""


class History:
    """The report folder of a training whose labs have switched after every `cut_steps` steps."""

    def __init__(self, folder: Path, steps: int, cut_steps: int = CUT_STEPS) -> None:
        self.folder = folder / "training"
        self._steps = steps
        self._cut_steps = cut_steps
        self._first, (_, self._proven, *_) = read_ledger(SignedRun(folder).write())
        self._write()

    def genesis(self, cut: int) -> Genesis:
        """Return the beginning of the run with a number."""
        start: dict[str, object] = {"first_timeline": 2 * cut, "keepers": 2}
        if cut:
            commit = min(self._steps, cut * self._cut_steps)
            start |= {"resume_timeline": 2 * cut - 2, "resume_commit": commit, "resume_manifest": "hash"}
        settings = dict(self._first.settings)
        settings["checkpoint"] = settings["checkpoint"] | start
        settings["layout"] = settings["layout"] | {"majority_cuts": True}
        return replace(self._first, settings=settings)

    def _write(self) -> None:
        report = _Unwritten("run", config=self.genesis(0).settings)
        recorder = Recorder(report, self.folder)
        members = self._proven.decision.members
        for record in runs.commits(self._steps, runs.participants(4, 1), microbatches=8):
            cut, step = divmod(record.step, self._cut_steps)
            if not step:
                report.restarted(self.genesis(cut).settings)
                recorder.restarted()
                recorder.begin(self.genesis(cut))
                recorder.decided(ProvenDecision(Decision(1, 1, members, record.step), self._proven.proof))
            own = replace(record, slot=step + 2, profiles={})
            recorder.decided(ProvenDecision(Decision(own.slot, 1, members, own.commit, own), self._proven.proof))
            counted = replace(record, slot=own.slot, era=report.first_era)
            report.add_commit(counted)
            recorder.commit(counted)
            if record.step % EVENT_STEPS == 0:
                event = Event(time.time(), "note", "north", f"step {record.step}")
                report.add_event(event)
                recorder.event(event)
        recorder.close()

    def opened(self, *, switches: bool) -> tuple[Report, Recorder]:
        """Open the report as a job does for the last cut, or for a further one."""
        genesis = self.genesis((self._steps - 1) // self._cut_steps + switches)
        report = Report("run", config=genesis.settings)
        recorder = Recorder(report, self.folder, resume=True)
        recorder.begin(genesis)
        return report, recorder

    def opening_s(self, *, switches: bool) -> float:
        """Return the processor time of `opened`."""
        began = time.process_time()
        report, recorder = self.opened(switches=switches)
        seconds = time.process_time() - began
        recorder.close()
        assert report.sums.steps == self._steps
        return seconds


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the times, and the larger of their two ratios."""
    figures = {}
    for steps in (SHORT, LONG):
        history = History(folder / str(steps), steps)
        figures[f"start_s_{steps}"] = median(history.opening_s(switches=False) for _ in range(REPEATS))
        figures[f"switch_s_{steps}"] = history.opening_s(switches=True)
        shutil.rmtree(history.folder)
    ratios = (figures[f"{kind}_s_{LONG}"] / figures[f"{kind}_s_{SHORT}"] for kind in ("start", "switch"))
    return figures | {"history_opening_ratio": max(ratios)}
