"""Distributes a run's commits, events and status to the display, the report files, Ray metrics and trackers.

The driver, or a participant that has taken over the report, opens one `Telemetry` and passes it all that it hears of
the run. `Telemetry` adds each item to the `Report`, which drops repeats, and forwards the new ones to every output
(*sink*). The report also merges events into *incidents*, the sentences that a user reads.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from actors.interface.status import Event, MeshStatus, RunPhase
from actors.run_events.base import RunEvent
from actors.run_events.telemetry import TelemetryOutputDelayed, TelemetryOutputFailed
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.proof import ProvenDecision
from orchestrator.telemetry.config import TelemetryConfig
from orchestrator.telemetry.format.changes import resolved_changes
from orchestrator.telemetry.incidents.arrivals import awaited
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.incidents.rising_validation import RisingValidation
from orchestrator.telemetry.incidents.waiting import awaited_members, waiting_for
from orchestrator.telemetry.optional_trackers import optional_trackers
from orchestrator.telemetry.profile.bottleneck import codec_of
from orchestrator.telemetry.records.genesis import Genesis
from orchestrator.telemetry.report.report import Report
from orchestrator.telemetry.run_end import RunEnd
from orchestrator.telemetry.sinks.base import OutputDelayedError, OutputFailedError, Sink
from orchestrator.telemetry.sinks.kinds import Page, Panel, ProgressDisplay, Tracker
from orchestrator.telemetry.sinks.recorder import Recorder
from orchestrator.telemetry.terminal.line_progress import LineProgress
from sharding.plan.steering import Change, Steering

log = logging.getLogger("tessera.telemetry")


@dataclass(frozen=True)
class OpenedRun:
    """What the outputs of a run are made from. The fields are described in `Telemetry.open`."""

    settings: TelemetryConfig
    report: Report
    folder: Path
    resolved_config: Mapping[str, Any]
    total_steps: int
    console: Console

    @property
    def trains(self) -> bool:
        """Whether the run has steps. One that only serves has none."""
        return self.total_steps > 0

    @property
    def is_plain(self) -> bool:
        """Whether the display leaves out the protocol's figures, as it does in a hosted run without `--verbose`."""
        return not (self.report.style.announces_page or self.settings.verbose)


type AddOutputs = Callable[[Telemetry, OpenedRun], None]


def add_line_progress(telemetry: Telemetry, run: OpenedRun) -> None:
    """Print a line for each step. That needs neither a terminal, nor a port, nor Ray, so any process can do it."""
    codec = codec_of(run.resolved_config)
    verbose = run.settings.verbose
    lines = partial(LineProgress, run.console, run.total_steps, verbose=verbose, codec=codec, is_plain=run.is_plain)
    telemetry.add_display(lines, run.console)


class Telemetry:
    """All outputs of a run. One that raises is disabled, which the terminal and the report say; the run continues.

    Several participants may report the same commit or event. The outputs receive it once.

    The usual order is `open`, `phase` while the run starts, `begin`, and then `commit`, `decided`, `status` and `event`
    as they come. If the driver starts the run again, it calls `restarted`, and then `begin` again. There are three
    ends:

    - `finish`: the run has ended here. The report gets its outcome.
    - `detach`: the driver goes, and leaves the report files to a participant.
    - `withdraw`: another process already writes the report, so this one closes its files too.

    Two sinks are known by name: "report" is the `Recorder`, and "progress" the display.
    """

    def __init__(
        self, report: Report, participants: Sequence[str] = (), *, clock: Callable[[], float] = time.time
    ) -> None:
        self._report = report
        self._clock = clock
        self._expected: Sequence[str] | None = participants
        """Participants that the run waits for; None once it trains."""
        self._sinks: dict[str, Sink] = {}
        self._delayed: set[str] = set()
        """Outputs whose delay was reported."""
        self._console: Console | None = None
        self._trackers: list[Tracker] = []
        """All trackers that were opened, also those that have been closed since."""
        self._finished = False
        self._run_end = RunEnd()
        self._validation = RisingValidation()
        self.outcome_shown = False
        """Whether the progress display has printed how the run ended."""
        self.last_commit = 0
        """The commit of the newest step that was committed."""
        self.stop_requested = False
        """Whether an output wants the run to stop."""
        self.run_continues = False
        """Whether this site has ended, and other sites go on."""
        self.newest_status: MeshStatus | None = None
        self.panel: Panel | None = None
        """What an extension has added to the live page."""
        self.report_problem = ""
        """Why the report files are not complete; empty if nothing is wrong."""
        self.steering: Steering | None = None
        """Gives the run's settings at each step, so that a relative change such as `+500` is shown with its result."""
        self.on_changes: Callable[[Sequence[Change]], None] = lambda changes: None
        """Called for each new decision, with its changes of settings and skips of samples."""
        self._newest_slot = -1

    @classmethod
    def open(
        cls,
        config: TelemetryConfig,
        *,
        run_id: str,
        folder: Path,
        resolved_config: Mapping[str, Any],
        command: str,
        total_steps: int,
        participants: Sequence[str] = (),
        console: Console,
        resume: bool = False,
        record: bool = True,
        clock: Callable[[], float] = time.time,
        add_outputs: AddOutputs = add_line_progress,
    ) -> Telemetry:
        """Open the report files, the outputs of `add_outputs`, and the optional trackers that the config enables.

        Args:
            config: which outputs.
            run_id: the run's id.
            folder: for the report files.
            resolved_config: the run's settings, for the report.
            command: command line, for the report.
            total_steps: the number of steps; 0 for a run that only serves.
            participants: names of those that the run begins with.
            console: for the display.
            resume: continue the files in the folder instead of beginning new ones.
            record: open the report files, too. Otherwise `record` does it later.
            clock: Unix time in seconds.
            add_outputs: opens the display, and what else depends on the process. A driver has `add_driver_outputs`.
        """
        report = Report(
            run_id, command, resolved_config, participants=len(participants), clock=clock, total_steps=total_steps
        )
        telemetry = cls(report, participants, clock=clock)
        if record:
            telemetry.record(folder, resume=resume)
        run = OpenedRun(config, report, folder, resolved_config, total_steps, console)
        add_outputs(telemetry, run)
        for name, make in optional_trackers(config, run_id, folder, resolved_config, trains=run.trains).items():
            telemetry.add(name, make)
        return telemetry

    @property
    def offline_curves(self) -> str:
        """The arguments of `wandb sync` for this run, once it has ended; empty if there is nothing to upload."""
        return " ".join(filter(None, (tracker.sync_pattern() for tracker in self._trackers)))

    def record(self, folder: Path, *, resume: bool = False) -> None:
        """Open the report files, unless they are open or the telemetry has ended."""
        if self._finished or self.report_problem or "report" in self._sinks:
            return
        self.add("report", lambda: Recorder(self._report, folder, resume=resume))

    def add(self, name: str, make: Callable[[], Sink]) -> None:
        """Open one more output. If that fails, it is disabled like one that raises later."""
        try:
            sink = make()
        except Exception as error:  # telemetry never stops a run
            self._disabled(name, error)
            return
        self._sinks[name] = sink
        if isinstance(sink, Tracker):
            self._trackers.append(sink)

    def add_display(self, make: Callable[[], Sink], console: Console) -> None:
        """Open the progress display. Whenever it is missing later, outputs' failures are printed on `console`."""
        self._console = console  # not earlier: the display tells of the outputs before it
        self.add("progress", make)

    def phase(self, text: str) -> None:
        """Show what is done before training starts."""
        self._report.waiting = text
        self._tell(self._report.incidents.advance)  # a restart may wait for long, and has a cause to tell
        self._each(lambda sink: sink.phase(text))

    def commit(self, record: CommitRecord) -> None:
        """Take a committed step."""
        self._expected = None
        self.last_commit = record.commit
        self._report.waiting = ""
        if first_era := self._report.first_era:
            record = replace(record, era=record.era + first_era)
        if self._report.add_commit(record):
            self._each(lambda sink: sink.commit(record))
            if rising := self._validation.take(record.step, record.validation_loss):
                self.report(rising)
        self._tell(self._report.incidents.advance)

    def begin(self, genesis: Genesis) -> None:
        """Record that the run has begun with these participants, in this process or in an earlier one whose files it
        resumes."""
        self._newest_slot = -1
        self._each(lambda sink: sink.begin(genesis) if isinstance(sink, Recorder) else None)
        self.show_past()

    def restarted(self, resolved_config: Mapping[str, Any]) -> None:
        """Note that the driver starts the run again with this config. Its steps replace those that were given up."""
        self._report.restarted(resolved_config)
        self._run_end = RunEnd()
        self._expected = None
        self._each(lambda sink: sink.restarted() if isinstance(sink, Recorder) else None)

    def recovered(self, slots: Sequence[int]) -> None:
        """Take the steps of missed decisions that were added to the ledger. They are not shown as new."""
        self._each(lambda sink: sink.recovered(slots) if isinstance(sink, Recorder) else None)
        self.show_past()

    def show_past(self) -> None:
        """Let the display begin after the steps that the report has."""
        report = self._report
        if report.newest is not None:
            self.last_commit = report.newest.commit
        self._each(lambda sink: sink.go_on(report) if isinstance(sink, ProgressDisplay) else None)

    @property
    def newest(self) -> CommitRecord | None:
        """The last committed step that the report has of the present run."""
        newest = self._report.newest
        if newest is None or newest.era < self._report.first_era:
            return None
        return replace(newest, era=newest.era - self._report.first_era)

    def bottleneck(self) -> str:
        """Return the report's sentence on what limits the run; empty while that is unknown."""
        bottleneck = self._report.bottleneck
        return "" if bottleneck is None else bottleneck.sentence

    @property
    def has_ended(self) -> bool:
        """Whether the outputs are closed, or being closed."""
        return self._finished

    def show_panel(self, panel: Panel) -> None:
        """Add a panel to the live page."""
        self.panel = panel
        self._each(lambda sink: sink.show_panel(panel) if isinstance(sink, Page) else None)

    @property
    def page_url(self) -> str:
        """The address of the live page; empty without one."""
        return next((sink.url for sink in list(self._sinks.values()) if isinstance(sink, Page)), "")

    @property
    def awaited(self) -> str:
        """The people for whom the run waits, as text; empty if it waits for nobody."""
        return "" if self.newest_status is None else awaited_members(self.newest_status)

    def decided(self, proven: ProvenDecision) -> None:
        """Take a decision with its signatures, for the run's ledger."""
        if proven.decision.slot > self._newest_slot:
            self._newest_slot = proven.decision.slot
            self.on_changes(proven.decision.changes)
        self._each(lambda sink: sink.decided(proven) if isinstance(sink, Recorder) else None)

    def status(self, status: MeshStatus) -> None:
        """Take a snapshot of the mesh, with the events in it."""
        status = self._run_end.corrected(status)
        if self.steering is not None and status.changes:
            status = replace(status, changes=resolved_changes(status.changes, self.steering))
        starting = ""
        if self._expected is not None and status.phase == RunPhase.STARTING:
            starting = awaited(status, self._expected)
        self.newest_status = status
        self._report.waiting = starting or waiting_for(status)
        self._report.set_participants(status.participants)
        self._report.set_away(status.away)
        self._report.set_total_steps(status.total_steps)
        self._report.set_changes(status.changes)
        if status.checkpoint is not None:
            self._report.add_checkpoint(status.checkpoint)
        if status.largest_share is not None:
            self._report.add_share(status.largest_share.share, status.largest_share.group)
        self._each(lambda sink: sink.status(status))
        for event in status.events:
            self.event(event)
        if starting:
            self.phase(starting)
        self._tell(self._report.incidents.advance)

    def event(self, event: Event) -> None:
        """Take something that a user should know."""
        self._run_end.take_event(event)
        if self._report.add_event(event):
            self._each(lambda sink: sink.event(event))

    def report(self, event: RunEvent, participant: str = "") -> None:
        """Take a typed event of this process, about `participant` or the whole run."""
        self.event(Event.of(event, self._clock(), participant))

    def events(self) -> list[Event]:
        """Return what was reported so far, by time."""
        return self._report.events()

    def close_display(self) -> None:
        """Close the progress display, so that the terminal is free for a question."""
        if (display := self._sinks.pop("progress", None)) is not None:
            self._quietly_close(display)

    def detach(self) -> None:
        """Close all outputs but the report files, which a participant continues."""
        self._finished = True
        for name in [name for name in self._sinks if name != "report"]:
            self._quietly_close(self._sinks.pop(name))

    def withdraw(self) -> None:
        """Close all outputs, and leave the report without an outcome: the run goes on without this process."""
        self.detach()
        if (recorder := self._sinks.pop("report", None)) is not None:
            self._quietly_close(recorder)

    def finish(self, outcome: str, failure: str = "") -> None:
        """Close all outputs and write the report, once. `outcome` is finished, failed or stopped."""
        if self._finished:
            return
        self._finished = True
        self.outcome_shown = "progress" in self._sinks
        self._tell(self._report.incidents.finish)
        if self.newest_status is not None and not self.run_continues:
            self._report.set_participants(self._run_end.leavers(self.newest_status))
        self._report.finish(outcome, failure)
        recorder = self._sinks.pop("report", None)
        # Trackers come last, and end side by side: they may wait for servers, and a stopped job has only seconds.
        for name, sink in list(self._sinks.items()):
            if isinstance(sink, Tracker):
                sink.begin_closing(outcome)
                self._sinks[name] = self._sinks.pop(name)
        self._each(lambda sink: sink.close(outcome, failure))
        if recorder is not None:  # last, so that it includes outputs that failed while closing
            self._sinks = {"report": recorder}
            self._each(lambda sink: sink.close(outcome, failure))

    def _tell(self, news: Callable[[float], Iterable[Incident]]) -> None:
        """Pass on the incidents that `news` returns for the present time."""
        incidents: Iterable[Incident] = ()
        try:
            incidents = news(self._clock())
        except Exception:  # telemetry never stops a run
            log.exception("an incident cannot be shown")
        for incident in incidents:
            self._each(partial(_tell, incident))

    def _each(self, work: Callable[[Sink], None]) -> None:
        """Call `work` for every output. Warn once of one that is delayed, and disable one that raises anything else."""
        for name, sink in list(self._sinks.items()):
            try:
                work(sink)
            except OutputDelayedError as error:
                if name not in self._delayed:
                    self._delayed.add(name)
                    self._warn(TelemetryOutputDelayed(name, str(error)))
            except Exception as error:  # telemetry never stops a run
                self._sinks.pop(name, None)
                self._quietly_close(sink)
                self._disabled(name, error)

    def _quietly_close(self, sink: Sink) -> None:
        """Release what a broken output holds, such as the terminal."""
        try:
            sink.close()
        except Exception as error:
            log.debug("closing a broken sink: %s", error)

    def _disabled(self, name: str, error: Exception) -> None:
        if name == "report":
            self.report_problem = str(error) or type(error).__name__
        why = str(error) if isinstance(error, OutputFailedError) else f"{type(error).__name__}: {error}"
        self._warn(TelemetryOutputFailed(name, why))

    def _warn(self, event: RunEvent) -> None:
        log.warning("%s", event.sentence)
        self.report(event)
        is_displayed = "progress" in self._sinks and not self._finished  # as an incident
        if self._console is not None and not is_displayed:
            with contextlib.suppress(Exception):  # the console may be what has failed
                self._console.print(f"! {event.sentence}")


def _tell(incident: Incident, sink: Sink) -> None:
    sink.incident(incident)
