"""Waits for the last checkpoint of a run whose participants were asked to stop, and shows that wait."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

from rich.console import Console
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from actors.interface.spec import MIN_TIMEOUT_S, stage_bytes
from actors.steps.recovery.deadlines import longest_stop_s
from orchestrator.config.run_config import RunConfig
from sharding.plan.partition import partition

LINE_INTERVAL_S = 15.0
"""Time between two lines about the wait, where there is no terminal."""


def last_checkpoint_limit_s(config: RunConfig) -> float:
    """Return how long participants may take to stop: one timeout more than they wait for their last checkpoint."""
    model = config.model
    layout = config.layout
    timeout_s = MIN_TIMEOUT_S[config.mesh.profile]
    stages = partition(model, layout.stages, layout.layers_per_stage) if model.vocab_size else ()
    return longest_stop_s(timeout_s, [stage_bytes(model, stage) for stage in stages]) + timeout_s


def wait_for_stop(
    config: RunConfig, has_ended: Callable[[], bool], limit_s: float, console: Console, *, is_job: bool = False
) -> bool:
    """Wait for participants that were asked to stop; return False if they take too long, or Ctrl+C skips the wait.

    Args:
        config: of the run.
        has_ended: asks the participants once, which takes a moment.
        limit_s: the longest wait.
        console: shows the wait.
        is_job: the limit is only that of this process, which `ray job stop` kills.
    """

    def say(text: str) -> None:
        if config.checkpoint.url:
            console.print(text)

    began = last_line_at = time.monotonic()
    shown = console.is_terminal and bool(config.checkpoint.url)
    columns = (SpinnerColumn(), TextColumn("waiting for the checkpoint"), TimeElapsedColumn())
    progress = Progress(*columns, console=console, transient=True, redirect_stdout=False, redirect_stderr=False)
    progress.add_task("", total=None)
    try:
        limit = f", for at most {limit_s:.0f} s. Ctrl+C skips it."
        in_job = ". The participants finish it even if the job ends first."
        say(f"Writing a last checkpoint to {config.checkpoint.url}{in_job if is_job else limit}")
        with progress if shown else contextlib.nullcontext():
            while not has_ended():
                now = time.monotonic()
                if now - began > limit_s:
                    say(f"The last checkpoint is not complete after {limit_s:.0f} s.")
                    return False
                if not shown and now - last_line_at > LINE_INTERVAL_S:
                    last_line_at = now
                    say(f"Still waiting for the last checkpoint ({now - began:.0f} s).")
    except KeyboardInterrupt:
        say("The last checkpoint is skipped.")
        return False
    return True
