"""Opens the telemetry and the report files of a run, in the driver or in a participant that has lost its driver.

Normally the driver writes the report. Each participant also gets a `ReportOpener` in its spec, so that one of them can
continue the same files while there is no driver.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from rich.console import Console
from rich.text import Text

from actors.interface.report_sink import ReportSink
from actors.interface.status import Event
from actors.interface.tallies import Tally
from actors.participant.storage.stable_storage import has_begun
from actors.steps.consensus.proof import ProvenDecision
from orchestrator.config.extension import kind_of_run
from orchestrator.config.loading import as_dict
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.environment.output.files import Journal
from orchestrator.run.ending.errors import AlreadyFinishedError
from orchestrator.run.participants.other_sites import first_participants
from orchestrator.run.participants.sample_record import SampleRecord
from orchestrator.telemetry.format.set_losses import reported_scores
from orchestrator.telemetry.records.run_records import records_class
from orchestrator.telemetry.telemetry import AddOutputs, Telemetry, add_line_progress

LIBRARY_LOG = "libraries.log"
"""The file in the report's folder with what Ray and other libraries of the driver print."""
PROBE_BYTES = 1 << 16
"""The bytes that are written to the report folder before the run. A full disk refuses this many."""
Watch = Callable[[RunConfig, Path, Telemetry], None]
"""Takes the resolved config, the report folder and the telemetry of a run that begins, to add an output."""


def report_folder(config: RunConfig, suffix: str = "") -> Path:
    """Return the folder for the report files of a run."""
    suffix += config.telemetry.folder_suffix or kind_of_run(config).folder_suffix(config)
    return Path(config.telemetry.output) / f"{config.run_id}{suffix}"


def continues_report(config: RunConfig) -> bool:
    """Whether a site comes back into a run in which it has taken part, so that its report goes on."""
    site = config.site
    timeline = config.checkpoint.first_timeline
    names = (site.names or first_participants(config)) if site.is_invited else ()
    try:
        return site.returns or any(has_begun(site.folder / name, timeline) for name in names)
    except OSError:  # the launch says what is wrong with the invitation
        return False


def check_report_folder(folder: Path) -> None:
    """Create the folder and write a file in it for a moment. Raises ConfigError if that fails."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder) as file:
            file.write(bytes(PROBE_BYTES))
    except OSError as error:
        raise ConfigError(
            f"Cannot write the report to {folder}: {error.strerror or error}. Choose another folder with "
            "telemetry.output."
        ) from None


def check_not_finished(config: RunConfig, folder: Path) -> None:
    """Raise ConfigError if an invited run has finished here.

    Its participants know from their files that it has ended. They would train nothing, and replace the report.
    """
    if config.site.starts_all:
        return
    try:
        outcome = json.loads((folder / "report.json").read_text())["totals"]["outcome"]
    except OSError, ValueError, KeyError, TypeError:
        return
    if outcome == "finished":
        raise AlreadyFinishedError(
            f"Run {config.run_id} has finished: its report is in {folder}. An invitation is for one run: for another, "
            "change run_id and use `tessera invite` again."
        )


def show_report(telemetry: Telemetry, folder: Path, console: Console, *, has_curves: bool = True) -> bool:
    """Print where the report is, or why it is missing or incomplete; return whether it is complete."""
    if telemetry.report_problem:
        heading = Text(f"The report in {folder} is not complete:", "bold red")
        console.print(heading, Text(telemetry.report_problem))
    else:
        console.print(f"Report: {folder / 'report.html'}")
    if has_curves and (offline_runs := telemetry.offline_curves):
        command = f"wandb sync {offline_runs}"
        console.print(f"To upload the curves to Weights & Biases: {command}")
    return not telemetry.report_problem


def show_scores(config: RunConfig, folder: Path, console: Console) -> None:
    """Print the scores in the report of a lesson."""
    if not config.train.teaches:
        return
    with contextlib.suppress(OSError, ValueError):  # `show_report` says what is wrong with the report
        if (scores := reported_scores(json.loads((folder / "report.json").read_bytes())["validation"])) is not None:
            warning = [f"Warning: {scores.problem}. Try a lower optimizer.lr."] if scores.problem else []
            console.print("\n".join([*scores.lines(), *warning]))


def open_telemetry(
    config: RunConfig,
    folder: Path,
    command_line: str,
    console: Console,
    *,
    participants: Sequence[str] = (),
    resume: bool = False,
    record: bool = True,
    clock: Callable[[], float] = time.time,
    add_outputs: AddOutputs = add_line_progress,
) -> Telemetry:
    """Open the telemetry of a run, or of its reference. See `Telemetry.open` for the keyword arguments."""
    telemetry = Telemetry.open(
        config.telemetry,
        run_id=config.run_id,
        folder=folder,
        resolved_config=as_dict(config),
        command=command_line,
        total_steps=config.total_steps if config.site.trains else 0,
        participants=participants,
        console=console,
        resume=resume,
        record=record,
        clock=clock,
        add_outputs=add_outputs,
    )
    telemetry.steering = config.steering
    return telemetry


def record_samples(start: RunConfig, folder: Path, telemetry: Telemetry) -> None:
    """Keep the file from which `tessera data` knows the samples of each step. `start` has its exact checkpoint."""
    if start.site.trains:
        telemetry.on_changes = SampleRecord(start, folder).update


@dataclass(frozen=True)
class ReportOpener:
    """Lets a participant continue the run's report if the driver dies; see `ReportSinkOpener`."""

    config: RunConfig
    command_line: str
    folder: str

    def __call__(self) -> ReportSink:
        """Open the report in this process and continue what is there. Raises OSError if that fails."""
        # The next driver takes the missed steps from the journal, and logs them to the trackers.
        quiet = dataclasses.replace(self.config.telemetry, tensorboard="", mlflow="")
        config = dataclasses.replace(self.config, telemetry=quiet)
        telemetry = open_telemetry(
            config,
            Path(self.folder),
            self.command_line,
            PlainConsole(quiet=True),
            participants=first_participants(config),
            resume=True,
        )
        if telemetry.report_problem:
            telemetry.detach()
            raise OSError(telemetry.report_problem)
        return telemetry

    def leave_events(self, events: Sequence[Event]) -> None:
        """Append events to the journal, for the process that writes the report."""
        journal = Journal(Path(self.folder), resume=True, name=Journal.EVENTS)
        for event in events:
            journal.append(dataclasses.asdict(event))
        journal.close()

    def written_decisions(self, after: int) -> list[ProvenDecision]:
        """Return the next stored decisions after a slot; none if a driver writes this folder, and so has them."""
        return records_class().left_for_driver(Path(self.folder), after)

    def add_tallies(self, tallies: Sequence[Tally]) -> None:
        """Add serving records to those that the driver has written. Raises OSError."""
        records_class().add_tallies(Path(self.folder), tallies)
