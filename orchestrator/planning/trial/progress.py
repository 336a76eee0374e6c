"""Shows how far a trial is: as a bar on a terminal, and as a line every minute in a log file."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn

from orchestrator.planning.trial.arms import Arm
from orchestrator.planning.trial.budget import relative_costs
from orchestrator.planning.trial.results import Trained
from orchestrator.telemetry.format.text import duration

LINE_S = 60.0


class TrialProgress:
    """The progress of the `planned` trainings, of which the first is the plain model. A search may add others."""

    def __init__(self, planned: Sequence[Arm], console: Console, clock: Callable[[], float] = time.monotonic) -> None:
        self._plain = planned[0]
        self._waiting = dict(zip((arm.label for arm in planned), relative_costs(planned), strict=True))
        self._console = console
        self._clock = clock
        self._finished = 0
        self._began = clock()
        self._printed_at = self._began
        self._work = 0.0
        """What this process has trained, in units of the plain model. Stored results say nothing about its speed."""

    @contextmanager
    def training(self, arm: Arm) -> Iterator[Callable[[int], None]]:
        """Yield what takes the number of an arm's finished steps."""
        self._waiting.pop(arm.label, None)
        steps = arm.config.train.steps
        step_cost = relative_costs([self._plain, arm])[1] / steps
        columns = BarColumn(20), TextColumn("{task.description}", markup=False)
        is_log = not self._console.is_terminal or self._console.is_dumb_terminal
        bar = Progress(*columns, console=self._console, transient=True)
        task = bar.add_task(self._title(arm), total=steps)

        def show(done: int) -> None:
            self._work += step_cost
            now = self._clock()
            work_left = (steps - done) * step_cost + sum(self._waiting.values())
            seconds_left = (now - self._began) * work_left / self._work
            line = f"{self._title(arm)}: step {done} of {steps}. About {duration(seconds_left)} left in all."
            bar.update(task, completed=done, description=line)
            if is_log and now - self._printed_at >= LINE_S:
                self._printed_at = now
                self._print(line)

        if is_log:
            yield show
        else:
            with bar:
                yield show

    def finish(self, arm: Arm, trained: Trained) -> None:
        """Print the result of a training, which may have been stored."""
        self._waiting.pop(arm.label, None)
        loss = "diverged" if trained.loss is None else f"loss {trained.loss:.3f}"
        self._print(f"{self._title(arm)}: done, {loss} at rate {arm.config.optimizer.lr:.2g}")
        self._finished += 1

    def _title(self, arm: Arm) -> str:
        return f"{self._finished + 1}/{self._finished + 1 + len(self._waiting)} {arm.label}"

    def _print(self, line: str) -> None:
        self._console.print(line)
