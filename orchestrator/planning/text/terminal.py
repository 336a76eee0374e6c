"""Prints a plan: its sentences, its tables, and a picture of one step. Progress goes to stderr, and not to stdout."""

from __future__ import annotations

import sys
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager

from rich.console import Console, Group, RenderableType
from rich.table import Table
from rich.text import Text

from actors.steps.shared.shard_jobs import JobKind
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.environment.output.files import dump, plain
from orchestrator.planning.consortium import LabsOutlook, labs_outlook
from orchestrator.planning.figures import participant_figures
from orchestrator.planning.layouts.forecasts import PlannedLayout
from orchestrator.planning.layouts.site_placement import sites_of
from orchestrator.planning.outlook import lab_outlook
from orchestrator.planning.planner import make_plan
from orchestrator.planning.progress import Notify, silent
from orchestrator.planning.queue_gain import UsedCut
from orchestrator.planning.run_plan import RunPlan
from orchestrator.planning.steps.pipeline_simulation import PipelineTimes
from orchestrator.planning.text.labs import alone_settings, labs_rows, labs_settings
from orchestrator.planning.text.open_run import outlook_rows, verdict
from orchestrator.planning.text.plan_json import plan_json
from orchestrator.planning.text.sentences import (
    best_settings,
    chat_speed,
    counted,
    export_note,
    limits,
    notes,
    reason,
    replica_range,
    round_account,
    without_splitting,
)
from orchestrator.telemetry.format.text import count, duration, share, shorten, size
from orchestrator.telemetry.terminal.mesh_map import STAGE_COLOURS
from sharding.plan.presets import parameter_count

MAX_PARTICIPANTS = 24
"""Rows; with more participants, the busiest ones are shown."""
MAX_CUTS = 8
WIDTH = 68
"""Characters of a whole step."""
MAX_ROWS = 16
FORWARD, BACKWARD, LINKS, WAITING, AVERAGING, AGREEING = "░█~·=-"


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


def render_plan(plan: RunPlan, notify: Notify = silent) -> RenderableType:
    """Return what `tessera plan` prints."""
    best = plan.best
    outlook = lab_outlook(plan, notify)
    first_lines: list[RenderableType] = [Text(), _labelled_lines(outlook_rows(plan, outlook))] if outlook else []
    alternatives = list(without_splitting(plan))
    if labs := labs_outlook(plan, notify):
        if labs.switching and labs.switching.cuts:
            return _with_cuts(plan, labs, labs.switching.cuts)
        first_lines = [Text(), _labelled_lines(labs_rows(plan, labs))]
        alternatives = list(labs_settings(plan, labs))
    for sentence in export_note(plan):
        first_lines += [Text(), Text(sentence)]
    box_lines: list[RenderableType] = [Text(), _boxes(plan)] if any(best.boxes) else []
    parts: list[RenderableType] = [
        _headline(plan, counted(len(plan.participants), "participant")),
        *first_lines,
        Text(),
        _layouts(plan),
        Text(),
        Text(limits(plan)),
        Text(reason(plan), "bold"),
        Text(best_settings(plan), "cyan"),
        *map(Text, notes(plan)),
        *map(Text, chat_speed(plan)),
        Text(),
        *map(Text, alternatives),
        *map(Text, alone_settings(plan, outlook.alone if outlook else None)),
        Text(),
        _changes(plan),
        Text(),
        _participants(plan),
        *box_lines,
        Text(),
        timeline(best) if best.forecast.pipeline.passes else Text(round_account(best)),
    ]
    if outlook and (warning := verdict(plan, outlook)):
        parts.insert(0, Text(warning, "bold yellow"))
    return Group(*parts)


def _with_cuts(plan: RunPlan, labs: LabsOutlook, cuts: Sequence[UsedCut]) -> RenderableType:
    """Return the plan of labs with cuts. They use none of the layouts that other plans show."""
    sites = len(sites_of(plan.participants))
    needed = " ".join(f"{key}={value}" for key, value in plan.traffic_settings.items())
    return Group(
        _headline(plan, f"{counted(sites, 'lab')} with {counted(len(plan.participants), 'node')}"),
        Text(),
        _labelled_lines(labs_rows(plan, labs)),
        Text(),
        _cuts(plan, cuts, sites),
        Text(),
        Text("The founding chooses the layers and the degrees of each cut.", "bold"),
        *([Text(f"Found the club with {needed}", "cyan")] if needed else []),
        *map(Text, notes(plan, of_layout=False)),
        *map(Text, labs_settings(plan, labs)),
    )


def _headline(plan: RunPlan, machines: str) -> str:
    return (
        f"{count(parameter_count(plan.costs.model))} parameters, {machines}, {count(plan.best.tokens)} tokens a step, "
        f"{count(plan.tokens)} tokens in all"
    )


def _cuts(plan: RunPlan, cuts: Sequence[UsedCut], labs: int) -> Table:
    table = _table("cut", "stages", "step", "tokens/s", "of the time", "bound")
    first, *others = cuts
    for cut in [first, *sorted(others, key=lambda cut: -cut.time_share)][:MAX_CUTS]:
        table.add_row(
            Text("all labs" if len(cut.labs) == labs else ", ".join(cut.labs)),
            str(cut.stages),
            duration(cut.step_s),
            count(plan.best.tokens / cut.step_s),
            share(cut.time_share),
            cut.bound.resource.value if cut.bound else "",
        )
    if len(cuts) > MAX_CUTS:
        table.caption = f"The most used {MAX_CUTS} of {len(cuts)}; --json has all of them."
    return table


def _table(*columns: str, gap: int = 2) -> Table:
    """Return a table that fits into 80 columns: sentences wrap, and numbers never do."""
    table = Table(box=None, padding=(0, gap, 0, 0), pad_edge=False, header_style="dim")
    for name in columns:
        left = name in ("", "cut", "bound", "participant", "node", "layers", "other settings", "training")
        table.add_column(name, justify="left" if left else "right", no_wrap=name not in ("cut", "training"))
    return table


def _layouts(plan: RunPlan) -> Table:
    differs = len({one.token_factor for one in (plan.configured, *plan.layouts) if one is not None}) > 1
    names = ("", "stages", "replicas", "microbatches", "step", "tokens/s", "in all")
    table = _table(*names, "tokens", gap=1) if differs else _table(*names)
    rows = [("the config", plan.configured, "")] if plan.configured is not None else []
    rows += [("best" if one is plan.best else "", one, "bold" if one is plan.best else "") for one in plan.layouts]
    for label, planned, style in rows:
        layout = planned.layout
        table.add_row(
            label,
            str(layout.stages),
            replica_range(planned),
            f"{layout.num_microbatches} × {layout.microbatch_size}",
            duration(planned.forecast.seconds),
            count(planned.tokens_per_s),
            duration(plan.seconds(planned)),
            *[f"× {planned.token_factor:.1f}"] * differs,
            style=style,
        )
    return table


def _changes(plan: RunPlan) -> Table:
    table = _table("other settings", "tokens/s", "training")
    for change in plan.changes:
        speed = f"× {change.speed:.2f}" if change.speed >= 0.005 else "< 0.01"
        table.add_row(Text(change.settings), speed, Text(change.effect))
    return table


def _participants(plan: RunPlan) -> Table:
    table = _table(
        "participant", "stage", "layers", "computes", "uplink", "downlink", "sent a day", "received", "memory", gap=1
    )
    figures = participant_figures(plan.best, plan)
    busiest = sorted(figures, key=lambda one: -one.busiest)[:MAX_PARTICIPANTS]
    for one in sorted(busiest, key=figures.index):
        table.add_row(
            Text(shorten(one.name, 24)),
            str(one.stage),
            str(one.layers),
            *(share(part) for part in (one.computes, one.uplink, one.downlink)),
            *(size(gigabytes * 1e9) for gigabytes in (one.gb_up_per_day, one.gb_down_per_day)),
            size(one.memory_gib * 2**30),
        )
    if len(figures) > MAX_PARTICIPANTS:
        table.caption = f"The busiest {MAX_PARTICIPANTS} of {len(figures):,}; --json has all of them."
    return table


def _boxes(plan: RunPlan) -> Table:
    """Return how the cards of each box share its stage, and what they wait for their bus."""
    boxes = [figures for figures in participant_figures(plan.best, plan) if figures.degrees]
    splits = ["tensor", "data"]
    splits += [
        kind for kind in ("expert", "context") if any(getattr(box.degrees, f"{kind}_parallel") > 1 for box in boxes)
    ]
    table = _table("node", *splits, "ZeRO", "offload", "Gbit/s", "bus waits", "each GPU", "main memory", gap=1)
    for box in boxes[:MAX_PARTICIPANTS]:
        degrees = box.degrees
        assert degrees is not None and box.main_memory_gib is not None
        table.add_row(
            Text(shorten(box.name, 16)),
            *(str(getattr(degrees, f"{kind}_parallel")) for kind in splits),
            str(degrees.zero_stage),
            degrees.offload,
            f"{box.bus_gbps:,.0f}" if box.bus_gbps else "",
            share(box.bus),
            size(box.memory_gib * 2**30 / degrees.cards),
            size(box.main_memory_gib * 2**30),
        )
    return table


def timeline(planned: PlannedLayout) -> Text:
    """Draw one step: a row for each stage, that of its first simulated replica. The forecast must have a timeline."""
    forecast = planned.forecast
    stages = planned.step.stages
    per_cell = forecast.seconds / WIDTH
    simulated = {one.replica for one in forecast.pipeline.passes}
    text = Text(f"One step, {duration(forecast.seconds)}. {FORWARD} forward  {BACKWARD} backward  ")
    text.append(f"{LINKS} only sends or receives  {WAITING} waits  {AVERAGING} averages  {AGREEING} votes, updates\n")
    for stage, group in enumerate(stages[:MAX_ROWS]):
        busy = _cells(forecast.pipeline, next(one for one in group if one in simulated), per_cell)
        averaging = AVERAGING * round(forecast.averaging_by_stage[stage] / per_cell)
        agreeing = AGREEING * round(forecast.agreement_s / per_cell)
        text.append(f"stage {stage:<3}", "dim").append(busy, STAGE_COLOURS[stage % len(STAGE_COLOURS)])
        text.append(averaging.ljust(WIDTH - len(busy) - len(agreeing), WAITING) + agreeing + "\n")
    if len(stages) > MAX_ROWS:
        text.append(f"… and {len(stages) - MAX_ROWS} more stages\n", "dim")
    return text


def _cells(times: PipelineTimes, replica: int, per_cell: float) -> str:
    """Return a character for each cell. Passes shorter than a cell add up, so that they get their share of the row."""
    cells = round(times.seconds / per_cell)
    seconds = {kind: [0.0] * (cells + 1) for kind in (FORWARD, BACKWARD, LINKS)}

    def add(kind: str, begin: float, end: float) -> None:
        for cell in range(int(begin / per_cell), min(int(end / per_cell), cells) + 1):
            seconds[kind][cell] += max(0.0, min(end, (cell + 1) * per_cell) - max(begin, cell * per_cell))

    for one in times.passes:
        if one.replica == replica:
            middle = one.begin + (one.end - one.begin) * _forward_share(one.kind)
            add(FORWARD, one.begin, middle)
            add(BACKWARD, middle, one.end)
    for use in times.link_uses:
        if use.replica == replica:
            add(LINKS, use.begin, use.end)
    row = ""
    undrawn = {FORWARD: 0.0, BACKWARD: 0.0}
    for forward, backward, links in zip(*(seconds[kind][:cells] for kind in (FORWARD, BACKWARD, LINKS)), strict=True):
        undrawn[FORWARD] += forward
        undrawn[BACKWARD] += backward
        if forward + backward > 0 and sum(undrawn.values()) > per_cell / 2:
            is_forward = not backward or (forward > 0 and undrawn[FORWARD] > undrawn[BACKWARD])
            row += FORWARD if is_forward else BACKWARD
            undrawn[row[-1]] -= per_cell
        else:
            row += LINKS if links > per_cell / 2 else WAITING
    return row


def _forward_share(kind: JobKind) -> float:
    """Return which part of a pass is a forward pass."""
    return {JobKind.BACKWARD: 0.0, JobKind.WEIGHTS: 0.0, JobKind.LOSS: 1 / 3}.get(kind, 1.0)


def _labelled_lines(rows: Iterable[tuple[str, str]]) -> Table:
    """Return a table of labels and their sentences."""
    table = Table(box=None, padding=(0, 2, 0, 0), pad_edge=False, show_header=False)
    table.add_column(style="bold", no_wrap=True)
    table.add_column()
    for label, text in rows:
        table.add_row(label, Text(text))
    return table
