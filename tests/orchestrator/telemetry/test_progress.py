"""Progress displays and `tessera status`, on a recorded console of 80 columns."""

from __future__ import annotations

import dataclasses
import io
import logging
import math
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from rich.console import Console

from actors.interface.status import Event
from actors.run_events.base import Severity
from actors.steps.consensus.commit_record import LocalSteps
from orchestrator.environment.output.console import PlainConsole
from orchestrator.environment.output.standard_streams import others_write_to
from orchestrator.telemetry.incidents.incident import Notice
from orchestrator.telemetry.terminal.line_progress import LineProgress
from orchestrator.telemetry.terminal.live_progress import LiveProgress, boundary_text
from orchestrator.telemetry.terminal.progress import make_progress
from orchestrator.telemetry.terminal.progress_stats import ProgressStats
from orchestrator.telemetry.terminal.status_view import render_status, status_json
from sharding.plan.named_sums import EXPERT_LOAD
from tests.orchestrator.telemetry import runs

LOST = Event(runs.START, "lost", "hana", "no answer [bold]\x1b[2J")
AWAY = Notice(runs.START, Severity.WARNING, "hana", runs.START, text="hana: lost: no answer [bold]\x1b[2J")
CONTROL = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


def terminal(width: int = 80) -> Console:
    """Return a console that behaves like a terminal and writes into memory."""
    return PlainConsole(file=io.StringIO(), width=width, height=40, force_terminal=True, color_system="truecolor")


def written(console: Console) -> list[str]:
    """Return the lines of a console without colours and cursor movements."""
    assert isinstance(console.file, io.StringIO)
    return [part for line in CONTROL.sub("", console.file.getvalue()).split("\n") for part in line.split("\r")]


@pytest.fixture
def live() -> Iterator[tuple[LiveProgress, Console]]:
    console = terminal()
    progress = LiveProgress(console, "quickstart-7f3a", 20)
    yield progress, console
    progress.close()


@pytest.mark.parametrize(("number", "stages"), [(1, 1), (8, 4), (64, 8), (40, 40)])
def test_the_live_display_fits_eighty_columns(live: tuple[LiveProgress, Console], number: int, stages: int) -> None:
    progress, console = live
    members = runs.participants(number, stages)
    progress.phase("starting Ray")
    progress.status(runs.status(members, 0, 20))
    for record in runs.commits(5, members):
        progress.commit(record)
    progress.event(LOST)
    progress.incident(AWAY)
    progress.commit(runs.closing(20))
    progress.close("finished")
    lines = written(console)
    assert max(len(line) for line in lines) <= 80
    text = "\n".join(lines)
    assert "5/20 steps" in text
    assert "! hana: lost: no answer [bold] [2J" in text
    assert "validation 1.4700" in text
    assert [line for line in lines if line][-1] == "finished"


def test_the_live_display_shows_a_loss_that_is_nan(live: tuple[LiveProgress, Console]) -> None:
    progress, console = live
    record = next(runs.commits(1, []))
    progress.commit(dataclasses.replace(record, loss=math.nan, seconds=0.0))
    progress.close("failed", "the loss is not a number")
    assert "loss nan" in "\n".join(written(console))
    assert "failed: the loss is not a number" in "\n".join(written(console))


def test_the_live_display_fits_twenty_columns() -> None:
    console = terminal(20)
    progress = LiveProgress(console, "quickstart-7f3a", 20)
    members = runs.participants(8, 4)
    progress.status(runs.status(members, 0, 20))
    progress.commit(next(runs.commits(1, members)))
    progress.close()
    assert max(len(line) for line in written(console)) <= 20


def test_an_error_while_drawing_reaches_the_caller(
    live: tuple[LiveProgress, Console], monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken() -> None:
        raise RuntimeError("no picture")

    progress, _ = live
    monkeypatch.setattr(progress, "_picture", broken)
    progress._render()
    with pytest.raises(RuntimeError, match="no picture"):
        progress.phase("x")


def test_log_lines_stay_out_of_the_live_display(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Those of handlers that libraries create before the display is up, and while it is."""
    screen, logger = io.StringIO(), logging.getLogger("tests.telemetry.live")
    with open(2, "w", closefd=False) as errors, others_write_to(tmp_path / "log"):
        monkeypatch.setattr(sys, "stderr", errors)
        handlers = [logging.StreamHandler()]
        progress = LiveProgress(PlainConsole(width=80, force_terminal=True, file=screen), "r", 5)
        handlers.append(logging.StreamHandler())
        for handler in handlers:
            logger.addHandler(handler)
            logger.warning("a warning")
            logger.removeHandler(handler)
        progress.close()
    assert "a warning" not in screen.getvalue()
    assert (tmp_path / "log").read_text() == "a warning\n" * 2


def test_line_progress_prints_one_line_per_step() -> None:
    console = PlainConsole(file=io.StringIO(), width=80)
    progress = LineProgress(console, 20)
    progress.phase("starting Ray")
    members = runs.participants(4, 2)
    for record in runs.commits(3, members):
        progress.commit(record)
    progress.status(runs.status(members, 3, 20))
    progress.event(LOST)
    progress.incident(AWAY)
    progress.commit(runs.closing(3))
    progress.close("stopped", "from outside")
    lines = written(console)
    assert lines[0] == "· starting Ray"
    assert lines[1].startswith("step 1/20 | loss ")
    assert "validation at commit 0: 5.5500" in lines[1]
    assert lines[3].startswith("step 3/20")
    assert lines[4] == "! hana: lost: no answer [bold] [2J"
    assert lines[5] == "validation at commit 3: 1.4700"
    assert lines[-2] == "stopped: from outside"


def test_a_step_shows_its_rate_its_gradient_norm_and_its_metrics(live: tuple[LiveProgress, Console]) -> None:
    display, screen = live
    console = terminal(200)
    metrics = (("reward", 0.123456), (f"{EXPERT_LOAD}0", 1.25), (f"{EXPERT_LOAD}1", 2.5))
    record = dataclasses.replace(next(runs.commits(1, [])), lr=2e-5, grad_norm=1.5, metrics=metrics)
    LineProgress(console, 20).commit(record)
    display.commit(record)
    figures = ["lr 2e-05", "grad norm 1.5", "reward 0.1235", "largest expert load 2.5"]
    assert written(console)[0].split(" | ")[2:6] == figures
    screen.print(display._render())
    assert "  ".join(figures) in "\n".join(written(screen))


def test_the_steps_of_a_round_are_shown_while_it_runs_and_once(live: tuple[LiveProgress, Console]) -> None:
    (display, screen), console, (first, second) = live, terminal(200), runs.commits(2, [])
    lines, during = (
        LineProgress(console, 20),
        dataclasses.replace(runs.status([], 3, 20), round_losses={1: 3.0, 2: 2.5}),
    )
    local = LocalSteps((3.0, 2.5, 2.0), (0.1,) * 3, 1, {})
    whole = dataclasses.replace(second, commit=4, local_steps=local, validation_loss=2.75, averaging_bytes=3000)
    for one in (display, lines):
        one.commit(first)
        one.status(during)
        one.status(during)
    display.close()
    shown = "\n".join(written(screen))
    assert "3/20 steps" in shown and "loss 2.5" in shown
    for record in whole.single_steps():
        lines.commit(record)
    lines.status(during)
    printed = [line.split(" | ") for line in written(console) if line]
    assert [line[0] for line in printed[1:]] == [
        "step 2/20",
        "step 3/20",
        "validation at commit 1: 2.7500",
        "step 4/20",
    ]
    assert printed[-1][1] == "loss 2.0000" and printed[-1][-2].startswith("round of 3 averaged, 3")


def test_auto_chooses_the_display_by_the_console() -> None:
    assert isinstance(make_progress("auto", PlainConsole(file=io.StringIO())), LineProgress)
    live = make_progress("auto", terminal())
    live.close()
    assert isinstance(live, LiveProgress)
    with pytest.raises(ValueError, match="fancy"):
        make_progress("fancy", terminal())


def test_a_terminal_that_cannot_move_its_cursor_gets_lines() -> None:
    dumb = PlainConsole(file=io.StringIO(), force_terminal=True, _environ={"TERM": "dumb"})
    assert isinstance(make_progress("auto", dumb), LineProgress)


def test_every_event_is_printed_only_if_the_user_wants_details() -> None:
    for verbose in (False, True):
        console = PlainConsole(file=io.StringIO(), width=80)
        progress = make_progress("lines", console, verbose=verbose)
        progress.event(LOST)
        assert written(console) == (["  hana: lost: no answer [bold] [2J", ""] if verbose else [""])


def test_a_log_says_now_and_then_for_whom_the_run_waits() -> None:
    now = 100.0
    console = PlainConsole(file=io.StringIO(), width=80)
    progress = LineProgress(console, clock=lambda: now)
    for now, who in ((100, "a, b"), (101, "b"), (130, "b"), (160, "b"), (161, "")):  # noqa: B007
        progress.phase(f"waiting for participants: {who}" if who else "all are here")
    assert written(console)[:-1] == [
        "· waiting for participants: a, b", "· waiting for participants: b", "· all are here"
    ]  # fmt: skip


def test_speed_and_remaining_time_come_from_recent_steps() -> None:
    stats = ProgressStats(100)
    records = [dataclasses.replace(r, seconds=10.0 if r.step < 30 else 1.0, tokens=100) for r in runs.commits(50, [])]
    for record in records:
        stats.add(record)
    stats.add(records[0])  # late; changes nothing
    assert (stats.committed_steps, stats.tokens_per_s, stats.remaining_s) == (50, 100.0, 50.0)


def test_the_first_step_in_which_stages_are_built_says_nothing_about_the_speed() -> None:
    stats = ProgressStats(5)
    for record in runs.commits(3, []):
        stats.add(dataclasses.replace(record, seconds=1.0 if record.step else 99.0, tokens=100))
        assert stats.remaining_s == (None, 3.0, 2.0)[record.step]
    assert (stats.tokens_per_s, stats.remaining_s) == (100.0, 2.0)


def test_many_boundaries_are_shown_as_mean_and_range() -> None:
    assert boundary_text({1: 2000, 0: 1000}) == "0→1 1.00 kB  1→2 2.00 kB"
    assert boundary_text({b: 1000 for b in range(9)}) == "9 boundaries 1.00 kB each (1.00 kB–1.00 kB)"


@pytest.mark.parametrize(("number", "stages"), [(0, 1), (1, 1), (8, 4), (64, 8)])
def test_the_status_fits_eighty_columns(number: int, stages: int) -> None:
    members = runs.participants(number, stages, dead=min(number, 1))
    members = [dataclasses.replace(m, data_ok=False) if m.stage == 1 else m for m in members]
    status = runs.status(members, 3, 20, (LOST,))
    console = terminal()
    console.print(render_status(dataclasses.replace(status, latest=next(runs.commits(1, members)))))
    lines = written(console)
    assert max(len(line) for line in lines) <= 80
    text = "\n".join(lines)
    assert all(word in text for word in ("quickstart-7f3a", "unknown identity 11×", "hana: lost"))
    assert ("token ids from other participants" in text) == (stages > 1)


def test_the_status_shows_members_and_signs_of_a_partition() -> None:
    members = runs.participants(6, 2)
    mine = "00c0ffee00c0ffee"
    shown = [mine, mine, "dead0000dead0000", "", mine, mine]
    states = ["active", "suspect", "active", "joining", "left", "dead"]
    members = [
        dataclasses.replace(
            member, view=view, state=state, incarnation=1_760_000_000 + n, rtt_ms=None if n == 0 else 12.5 * n
        )
        for n, (member, view, state) in enumerate(zip(members, shown, states, strict=True))
    ]
    members[1] = dataclasses.replace(members[1], suspected_by=("cleo", "dora"))
    status = dataclasses.replace(
        runs.status(members, 3, 20), view=mine, health=2, beyond=("emil", "fay"), split=("cleo",)
    )
    console = terminal()
    console.print(render_status(status))
    lines = written(console)
    text = "\n".join(lines)
    assert max(len(line) for line in lines) <= 80
    assert f"view {mine} of ada: 4 members, 1 reported a different view" in text
    assert "health score 2 of 8" in text
    assert "PARTITION: 2 members became unreachable together: emil, fay" in text
    assert "VIEWS DIFFER: cleo kept" in text
    (suspect,) = [line for line in lines if line.startswith("ben") and "1760000001" in line]
    assert all(word in suspect for word in ("◍ suspect", "12.5 ms", "equal", "cleo, dora"))
    (other,) = [line for line in lines if line.startswith("cleo") and "1760000002" in line]
    assert "≠ dead00" in other
    found = status_json(status)
    assert found["view"] == mine
    assert found["participants"][1]["suspected_by"] == ["cleo", "dora"]
    whole = [dataclasses.replace(member, view=mine, state="active", suspected_by=()) for member in members]
    console = terminal()
    console.print(render_status(dataclasses.replace(status, participants=tuple(whole), beyond=(), split=(), health=0)))
    assert "6 members, all agree" in "\n".join(written(console))


def test_the_status_as_json_has_the_newest_record_or_null() -> None:
    members = runs.participants(2, 2)
    latest = next(runs.commits(1, members))
    found = status_json(dataclasses.replace(runs.status(members, 3, 20), latest=latest))
    assert found["participants"][1]["name"] == "ben"
    assert found["latest"]["step"] == 0
    assert status_json(runs.status(members, 3, 20))["latest"] is None
