"""`tessera quickstart`: peers train through a kill and a join, and the result is compared with one process."""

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
        # The texts are written here, where their words are counted.
        quiet = dataclasses.replace(config, telemetry=dataclasses.replace(config.telemetry, prompts=[]))
        code = simulate(quiet, witness.watch)
        if code:
            return code
        with console.status("Comparing with one PyTorch process"):
            found, texts = _judge(quickstart, witness, time.monotonic() - began)
    finally:
        if witness.plain is not None:
            witness.plain.close()
    lines = Table.grid(padding=(0, 1))
    for finding in found:
        lines.add_row(Text(*_MARKS[finding.holds]), Text(finding.sentence))
    console.print()
    console.print(lines)
    console.print()
    for prompt, text in zip(prompts, texts, strict=False):
        continued = " " * text[:1].isspace() + " ".join(text.split())
        console.print(Text.assemble("  ", (prompt, "bold"), (continued, "green")))
    if any(finding.holds is False for finding in found):
        console.print(Text("\nThe quickstart has failed: see the lines with ✗.", "bold red"))
        return 1
    return 0


def _judge(quickstart: Quickstart, witness: _Witness, seconds: float) -> tuple[list[Finding], list[str]]:
    """Return the findings of a finished run, and what its model writes after each prompt."""
    assert witness.run is not None and witness.plain is not None
    config, folder = witness.run
    records = witness.records
    first = records[0].step if records and not quickstart.has_loss_bound else 0  # it may have resumed a checkpoint
    found = [
        findings.peers(json.loads((folder / "report.json").read_bytes()), records),
        *findings.churn(witness.killed, witness.newcomers, records),
        findings.steps(records, range(first, config.total_steps), quickstart.has_loss_bound),
    ]
    prompts = quickstart.config.telemetry.prompts
    texts: list[str] = []
    try:
        plain = witness.plain.losses(timeout_s=10 * seconds)
        if config.averaging.has_local_steps:
            command = f"`tessera reference --routes {shlex.quote(str(folder))}`"
            found.append(Finding(f"To repeat these local steps in one process, use {command}."))
        else:
            found.append(findings.losses(records, plain, quickstart.has_loss_bound))
        if prompts and config.checkpoint.url:
            texts = witness.plain.texts(config.checkpoint.url, prompts)
        if texts and config.data.source == EXAMPLE_SPEECHES and not config.data.mix:  # other data may be huge
            found.append(findings.words(prompts, texts, _documents(config), quickstart.has_word_bound))
    except PlainProcessError as error:
        holds = False if quickstart.has_loss_bound else None
        found.append(Finding(f"The process that compares the losses and writes the texts has failed: {error}", holds))
    return found, texts


def _documents(config: RunConfig) -> Iterator[str]:
    for document in open_corpus(config.data):
        yield bytes(document).decode(errors="replace")


class _Witness:
    """Notes what happens in the run; see `Sink`. Without a live display, it prints the stages when they change."""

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
