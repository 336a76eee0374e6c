"""`tessera status` for a public page: whether the run is healthy, from any machine and without credentials."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator, Mapping

from pydantic import TypeAdapter
from rich.console import Console

from orchestrator.environment.output.plain_names import visible
from orchestrator.environment.output.shareable import shareable
from orchestrator.open_run.public_page.folder import SUMMARY, PageFolder
from orchestrator.open_run.public_page.summary import NO_NEWS_S, Summary, silent_state
from orchestrator.telemetry.format.text import count, duration

HEALTHY = 0
UNHEALTHY = 1
UNREADABLE = 2


def read_summary(url: str) -> Summary:
    """Return the `run.json` of a page. Raises ValueError with a sentence."""
    data = PageFolder.for_reader(url).read(SUMMARY)
    if data is None:
        raise ValueError(f"it has no {SUMMARY}.")
    try:
        return TypeAdapter(Summary).validate_json(data)
    except ValueError:
        raise ValueError(f"its {SUMMARY} is damaged, or of a newer release of Tessera.") from None


def state_at(run: Summary, now: float) -> str:
    """Return the state that the page shows at a Unix time. A lab that is killed cannot say so."""
    return silent_state(run.state) if now - run.updated > NO_NEWS_S else run.state


def page_status(url: str, console: Console, as_json: bool) -> int:
    """Print the health of a run. Return 0 if it trains and saves or has finished, 1 if not, and 2 without a page."""
    try:
        run = read_summary(url)
    except ValueError as error:
        problem = f"No public page of a run can be read at {shareable(url) if '://' in url else url}: {error}"
        _print([problem], {"healthy": False, "state": "unreadable", "problems": [problem]}, console, as_json)
        return UNREADABLE
    now = time.time()
    state = state_at(run, now)
    age_s = max(0.0, now - run.updated)
    problems = _problems(run, state, age_s)
    trains = state == "training"
    stages = () if state in ("no news", "stopped") else run.stages
    values = {
        "run_id": run.run_id,
        "healthy": not problems,
        "state": state,
        "problems": problems,
        "age_s": round(age_s, 1),
        "step": run.step,
        "total_steps": run.total_steps,
        "loss": run.newest_loss,
        "tokens_per_s": run.tokens_per_s if trains else None,
        "bottleneck": run.bottleneck if trains else "",
        "checkpoint": run.checkpoint,
        "founders": sum(stage.founders for stage in stages),
        "contributors": sum(stage.contributors for stage in stages),
        "queue": run.joining.queue if stages else 0,
    }
    _print(list(_lines(run, state, age_s, problems)), values, console, as_json)
    return UNHEALTHY if problems else HEALTHY


def _problems(run: Summary, state: str, age_s: float) -> list[str]:
    if state == "no news":
        return [f"its page was last written {duration(age_s)} ago, so its driver or the page's store is away"]
    if state == "finished":
        return []
    if state == "training":
        return run.problems
    return [f"it is {state}: {run.reason}" if run.reason else f"it is {state}", *run.problems]


def _lines(run: Summary, state: str, age_s: float, problems: list[str]) -> Iterator[str]:
    if problems:
        yield f"Run {run.run_id} is not healthy: {'; '.join(problems)}."
    else:
        yield f"Run {run.run_id} {'has finished' if state == 'finished' else 'is healthy'}."
    figures = [f"Step {run.step:,} of {run.total_steps:,}"]
    if run.newest_loss is not None:
        figures.append(f"loss {run.newest_loss:.3f}")
    if state == "training" and run.tokens_per_s:
        figures.append(f"{count(run.tokens_per_s)} tokens/s")
    if run.checkpoint is not None:
        figures.append(f"checkpoint at step {run.checkpoint:,}")
    yield f"{', '.join(figures)}, as of {duration(age_s)} ago."
    if state not in ("training", "paused"):
        return
    for number, stage in enumerate(run.stages):
        guests = "reserved" if stage.reserved else f"contributors {stage.contributors}, joining {stage.joining}"
        yield f"Stage {number}: founders {stage.founders}, {guests}"
    yield f"In the queue: {run.joining.queue:,}"
    if state == "training" and run.bottleneck:
        yield f"{run.bottleneck}."


def _print(lines: list[str], values: Mapping[str, object], console: Console, as_json: bool) -> None:
    if as_json:
        sys.stdout.write(json.dumps(values, indent=1) + "\n")
        return
    for line in lines:
        console.print(visible(line))
