"""Prints a plan. Its progress goes to stderr, so that stdout has only the plan."""

from __future__ import annotations

import sys
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager

from rich.console import Console

from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.environment.output.files import dump, plain
from orchestrator.planning.planner import make_plan
from orchestrator.planning.progress import Notify
from orchestrator.planning.text.plan_json import plan_json
from orchestrator.planning.text.terminal import render_plan


def show_plan(
    config: RunConfig,
    participants: str,
    tokens: float,
    *,
    as_json: bool,
    console: Console,
    arguments: Sequence[str] = (),
    given: Collection[str] | None = None,
    fastest: bool = False,
) -> int:
    """Print the result of `make_plan`, as text or as JSON, and return the exit code. Raises ConfigError."""
    with _shown_progress(PlainConsole(stderr=True)) as notify:
        plan = make_plan(config, participants, tokens, arguments, given, fastest=fastest, notify=notify)
        result = dump(plain(plan_json(plan, notify))) if as_json else render_plan(plan, notify)
    if as_json:
        sys.stdout.write(str(result))
    else:
        console.print(result)
    return 0


@contextmanager
def _shown_progress(console: Console) -> Iterator[Notify]:
    """Show the phases on a line that disappears at the end, or in a log file as one line each."""
    if console.is_terminal:
        with console.status("Planning") as status:
            yield status.update
        return
    began = time.monotonic()
    yield lambda phase: console.print(f"{time.monotonic() - began:3.0f} s  {phase} ...")
