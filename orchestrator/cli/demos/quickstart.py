"""Runs `tessera quickstart`, and prints whether its claims have held.

Several participants (*peers*) train a tiny model on this machine, while one is killed and another joins. A
`PlainProcess` trains the same model alone. At the end, each *finding* is printed as a line with ✓ or ✗, such as whether
the two losses agree within a fixed *bound*.
"""

from __future__ import annotations

import dataclasses
import json
import shlex
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from rich.console import Console
from rich.table import Table
from rich.text import Text

from actors.interface.status import Event, MeshStatus, RunPhase
from actors.run_events.driver import NewcomerStarted, ParticipantKilled
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.cli.demos import quickstart_findings as findings
from orchestrator.cli.demos.plain_process import PlainProcess, PlainProcessError
from orchestrator.cli.demos.quickstart_config import Quickstart
from orchestrator.cli.demos.quickstart_findings import Finding
from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import EXAMPLE_SPEECHES
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.run.participants.report import Watch
from orchestrator.telemetry.incidents.incident import Incident
from orchestrator.telemetry.telemetry import Telemetry
from orchestrator.telemetry.terminal.mesh_map import stage_map
from orchestrator.telemetry.terminal.progress import is_live

Simulate = Callable[[RunConfig, Watch], int]
"""Trains as `tessera simulate` does, and returns the exit code."""
_MARKS = {True: ("✓", "green"), False: ("✗", "bold red"), None: ("·", "")}


def run_quickstart(quickstart: Quickstart, simulate: Simulate, console: Console) -> int:
    """Train, and print what that has shown. Return the exit code, which is 1 if a bound is broken."""
    config = quickstart.config
    prompts = config.telemetry.prompts
    witness = _Witness(console)
    began = time.monotonic()
    try:
        # Take the prompts out of the run: `_judge` has the texts generated, so that it can count their words.
        quiet = dataclasses.replace(config, telemetry=dataclasses.replace(config.telemetry, prompts=[]))
        code = simulate(quiet, witness.watch)
        if code:
            return code
        with console.status("Comparing with one PyTorch process"):
            results, texts = _judge(quickstart, witness, time.monotonic() - began)
    finally:
        if witness.plain is not None:
            witness.plain.close()
    lines = Table.grid(padding=(0, 1))
    for finding in results:
        lines.add_row(Text(*_MARKS[finding.holds]), Text(finding.sentence))
    console.print()
    console.print(lines)
    console.print()
    for prompt, text in zip(prompts, texts, strict=False):
        leading_space = " " if text[:1].isspace() else ""
        continued = leading_space + " ".join(text.split())
        console.print(Text.assemble("  ", (prompt, "bold"), (continued, "green")))
    if any(finding.holds is False for finding in results):
        console.print(Text("\nThe quickstart has failed: see the lines with ✗.", "bold red"))
        return 1
    return 0


def _judge(quickstart: Quickstart, witness: _Witness, seconds: float) -> tuple[list[Finding], list[str]]:
    """Return the findings of a finished run, and what its model writes after each prompt."""
    assert witness.run is not None and witness.plain is not None
    config, folder = witness.run
    records = witness.records
    # A run with the user's own settings may have resumed from a checkpoint.
    first_step = records[0].step if records and not quickstart.has_loss_bound else 0
    results = [
        findings.peers(json.loads((folder / "report.json").read_bytes()), records),
        *findings.churn(witness.killed, witness.newcomers, records),
        findings.steps(records, range(first_step, config.total_steps), quickstart.has_loss_bound),
    ]
    prompts = quickstart.config.telemetry.prompts
    texts: list[str] = []
    try:
        plain_losses = witness.plain.losses(timeout_s=10 * seconds)
        if config.averaging.has_local_steps:
            command = f"`tessera reference --routes {shlex.quote(str(folder))}`"
            results.append(Finding(f"To repeat these local steps in one process, use {command}."))
        else:
            results.append(findings.losses(records, plain_losses, quickstart.has_loss_bound))
        if prompts and config.checkpoint.url:
            texts = witness.plain.texts(config.checkpoint.url, prompts)
        if texts and config.data.source == EXAMPLE_SPEECHES and not config.data.mix:  # other data may be huge
            results.append(findings.words(prompts, texts, _documents(config), quickstart.has_word_bound))
    except PlainProcessError as error:
        holds = False if quickstart.has_loss_bound else None
        results.append(Finding(f"The process that compares the losses and writes the texts has failed: {error}", holds))
    return results, texts


def _documents(config: RunConfig) -> Iterator[str]:
    for document in open_corpus(config.data):
        yield bytes(document).decode(errors="replace")


class _Witness:
    """A telemetry `Sink` that records the run's commits, kills and joins for `_judge`.

    Without a live display, it also prints the stages whenever their members change.
    """

    def __init__(self, console: Console) -> None:
        self._console = console
        self._prints_stages = False
        self._members: set[tuple[str, int]] = set()
        self.run: tuple[RunConfig, Path] | None = None
        """The resolved config and the report's folder."""
        self.plain: PlainProcess | None = None
        self.records: list[CommitRecord] = []
        self.killed: list[str] = []
        self.newcomers: list[str] = []

    def watch(self, config: RunConfig, folder: Path, telemetry: Telemetry) -> None:
        """Subscribe to the telemetry of the run that begins, and start the process to compare with."""
        self.run = (config, folder)
        self._prints_stages = not is_live(config.telemetry.progress, self._console)
        self.plain = PlainProcess(config)
        telemetry.add("the quickstart's checks", lambda: self)

    def commit(self, record: CommitRecord) -> None:
        if record.tokens:  # the closing record only validates
            self.records.append(record)

    def event(self, event: Event) -> None:
        if event.name == ParticipantKilled.__name__:
            self.killed.append(str(event.data["participant"]))
        elif event.name == NewcomerStarted.__name__:
            self.newcomers.append(str(event.data["participant"]))

    def status(self, status: MeshStatus) -> None:
        members = {(member.name, member.stage) for member in status.participants if member.state == "active"}
        if self._prints_stages and status.phase == RunPhase.TRAINING and members != self._members:
            self._members = members
            self._console.print(stage_map(status))

    def phase(self, text: str) -> None:
        pass

    def incident(self, incident: Incident) -> None:
        pass

    def close(self, outcome: str = "", failure: str = "") -> None:
        pass
