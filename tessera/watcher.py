"""Turns the telemetry of a run into the steps, events, checkpoints and result that callbacks get.

The driver calls `Watcher.watch` when a run begins, which subscribes the watcher to the telemetry as a `Sink`. The
telemetry then calls `phase`, `status`, `incident`, `commit`, `event` and `close`. Finally, whoever has started the run
calls `end` with the exit code, which builds the `Result`.
"""

from __future__ import annotations

import contextlib
import json
import math
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, cast

from actors.interface.status import Event as ReportedEvent
from actors.interface.status import MeshStatus
from actors.run_events.checkpoints import CheckpointCompleted
from actors.run_events.resuming import CheckpointSkipped
from actors.run_events.run_end import RunHandedOver
from actors.steps.consensus.commit_record import CommitRecord
from checkpoint.catalog import CheckpointState, catalog
from checkpoint.storage.store import Store
from orchestrator.config.run_config import RunConfig
from orchestrator.run.checkpoints.final_checkpoint import final_commit, has_store, why_not_saved
from orchestrator.telemetry.format.padding import padding_after
from tessera.callbacks import CallbackList, Event, News, Result, Step
from tessera.checkpoint_news import CheckpointNews

if TYPE_CHECKING:  # commands that do not train import this module, too
    from orchestrator.telemetry.incidents.incident import Incident
    from orchestrator.telemetry.telemetry import Telemetry

OUTCOMES: dict[int, Literal["finished", "stopped", "failed"]] = {0: "finished", 1: "failed", 130: "stopped"}
"""Exit code -> the outcome that it stands for."""


class Watcher:
    """A telemetry sink that feeds a run's callbacks, and builds its result.

    Beside the `Result`, commands read its attributes. `worker.py` reads `trains` to choose how to stop the run. A site
    that has joined a run reads `damaged`, `failure` and `is_handed_over` to decide what follows that run's end.

    Args:
        callbacks: those to call in this process.
        forward: also gets every step, event, checkpoint and result, to pass them to another process's callbacks.
    """

    def __init__(self, callbacks: CallbackList, forward: Callable[[News], None] = lambda news: None) -> None:
        self._callbacks = callbacks
        self._forward = forward
        self._run: tuple[RunConfig, Path, Telemetry] | None = None
        self._steps: list[Step] = []
        self._checkpoints: CheckpointNews | None = None
        self._validation_loss: float | None = None
        self._outcome = ""
        self._padding_share = 0.0
        self.trains = False
        """Whether a step was committed. From then on, the run soon obeys `stop`."""
        self.has_advanced = False
        """Whether it has seen a second commit. The first may be one that a restarted participant has read from disk."""
        self._first_slot: int | None = None
        self.failure = ""
        """Why the run has failed, or lacks its report or its final checkpoint."""
        self.damaged = ""
        """The folder of a checkpoint that the run could not use."""
        self.is_handed_over = False
        """Whether a lab of a club has ended the run by leaving, so that the others can go on with other stages."""
        self.also_watch: Callable[[RunConfig, Path, Telemetry], None] | None = None
        """Called after `watch` with the same arguments, so that a command can add an output of its own."""

    def watch(self, config: RunConfig, folder: Path, telemetry: Telemetry) -> None:
        """Subscribe to the telemetry of a run that begins."""
        self._run = config, folder, telemetry
        self._checkpoints = CheckpointNews(config.checkpoint.url) if has_store(config) else None
        telemetry.add("callbacks", lambda: self)
        if self.also_watch is not None:
            self.also_watch(config, folder, telemetry)

    @property
    def steps(self) -> int:
        """The number of committed steps that it has seen."""
        return len(self._steps)

    @property
    def config(self) -> RunConfig | None:
        """The resolved config of the run, once it has begun."""
        return None if self._run is None else self._run[0]

    @property
    def telemetry(self) -> Telemetry | None:
        """The run's telemetry, or None until the run has begun."""
        return None if self._run is None else self._run[2]

    @property
    def awaited(self) -> str:
        """The people for whom the run waits, as text; empty if it waits for nobody. Any thread may ask."""
        return "" if self._run is None else self._run[2].awaited

    def stop(self) -> None:
        """Ask the run to stop with a last checkpoint. Any thread may call this."""
        if self._run is not None:
            self._run[2].stop_requested = True

    def phase(self, text: str) -> None:
        """Ignore the run's phase, which callbacks do not see."""

    def status(self, status: MeshStatus) -> None:
        """Pass on checkpoints that have arrived meanwhile. This is called every second; callbacks get no status."""
        self._tell_checkpoints()

    def incident(self, incident: Incident) -> None:
        """Ignore an incident. Callbacks see the events of which it consists."""

    def commit(self, record: CommitRecord) -> None:
        """Pass a committed step to the callbacks. A run's closing commit only validates, and yields no `Step`."""
        self.trains = True
        if self._first_slot is None:
            self._first_slot = record.slot
        self.has_advanced |= record.slot != self._first_slot
        if record.validation_loss is not None:
            self._validation_loss = record.validation_loss
        if record.loss is not None:
            figures = record.validation_loss, record.grad_norm, record.lr, record.tokens, record.seconds
            step = Step(
                record.step + 1,
                record.loss,
                *figures,
                record.max_attention_logit,
                self._padding_share,
                dict(record.metrics),
            )
            while self._steps and self._steps[-1].number >= step.number:  # a rollback has undone them
                self._steps.pop()
            self._steps.append(step)
            self._tell(step)
            self._tell_checkpoints()

    def event(self, event: ReportedEvent) -> None:
        """Pass an event to the callbacks, and note what it says about padding, handovers and checkpoints."""
        self._padding_share = padding_after(event, self._padding_share)
        self.is_handed_over |= event.name == RunHandedOver.__name__
        if event.name == CheckpointSkipped.__name__:
            self.damaged = str(event.data["checkpoint"])
        self._tell(
            Event(event.kind, event.detail, event.participant, cast(Any, event.severity), event.time, event.data)
        )
        if event.name == CheckpointCompleted.__name__ and self._checkpoints is not None:
            self._checkpoints.completed(str(event.data["folder"]))
            self._find_checkpoints(has_ended=False)
            self._tell_checkpoints()

    def _find_checkpoints(self, *, has_ended: bool) -> None:
        if self._run is not None and self._checkpoints is not None and self._steps:
            self._checkpoints.find_unreported(self._run[0].run_id, self._steps[0].number, has_ended=has_ended)

    def _tell_checkpoints(self, *, has_ended: bool = False) -> None:
        if self._checkpoints is None:
            return
        told_step = self._steps[-1].number if self._steps else 0
        for checkpoint in self._checkpoints.due(math.inf if has_ended else told_step):
            self._tell(checkpoint)

    def close(self, outcome: str = "", failure: str = "") -> None:
        """Note how the run has ended."""
        self._outcome = outcome
        self.failure = failure

    def _tell(self, news: News) -> None:
        self._forward(news)
        self._callbacks.tell(news)
        if self._callbacks.wants_stop:
            self.stop()

    def end(self, code: int) -> None:
        """Pass on the result of a run that has returned this exit code. Raises what a callback has raised."""
        if self._run is None:
            return
        config, folder, telemetry = self._run
        if code and self._outcome == "finished":  # all steps are trained, so saving or reporting has failed
            why = why_not_saved(telemetry.events(), final_commit(config, telemetry.events())) or "it was not completed"
            self.failure = f"The final checkpoint is missing from {config.checkpoint.url}: {why}"
            if telemetry.report_problem:
                self.failure = f"The report in {folder} is not complete: {telemetry.report_problem}"
        report: dict[str, Any] = {}
        with contextlib.suppress(OSError, ValueError):  # `failure` explains a missing report
            report = json.loads((folder / "report.json").read_bytes())
        outcome = OUTCOMES[code]
        self._find_checkpoints(has_ended=True)
        self._tell_checkpoints(has_ended=True)
        store = _store_with_model(config) if has_store(config) else None
        self._tell(Result(config.run_id, outcome, store, folder, self._validation_loss, tuple(self._steps), report))
        if self._callbacks.error is not None:
            raise self._callbacks.error


def _store_with_model(config: RunConfig) -> str | None:
    """Return the run's store if it has a checkpoint of the run, or the one that the run has begun with."""
    settings = config.checkpoint
    with contextlib.suppress(ValueError):
        for entry in catalog(Store.open(settings.url)):
            is_good = entry.state is CheckpointState.GOOD
            if is_good and entry.manifest and (entry.manifest.run == config.run_id or settings.resume == settings.url):
                return settings.url
    return None
