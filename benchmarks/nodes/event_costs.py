"""Shows where a run's time went: what it lost between each arrival or loss of nodes and the next."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise
from statistics import median

from rich.table import Table

from benchmarks.nodes.timeline import Span, Timeline


@dataclass(frozen=True)
class EventCost:
    """The time from one change of the nodes to the next. A pause that outlasts it goes on in the next one."""

    span: Span
    change: int
    """The nodes that came at its beginning; negative if they were lost."""
    lost_s: float
    """Its seconds, less the time that an ideal run needs for its new steps."""
    first_step_s: float | None
    """The time until the first new step; None if it has none."""
    repeated_steps: int
    step_s: float | None
    """The median time between its new steps."""


def _progress(run: Timeline, moment: float, step_s: float) -> float:
    """Return the new steps by a time, with a part of the next. Its work takes the last `step_s` before its end."""
    done = run.steps_done(moment)
    for before, after in pairwise(run.new_steps()):
        if before.time <= moment < after.time:
            work_s = min(step_s, after.time - before.time)
            return done + max(0.0, 1 - (after.time - moment) / work_s)
    return done


def event_costs(run: Timeline) -> list[EventCost]:
    """Return a cost for the time before the first event, and one for each event."""
    costs = []
    nodes = run.first_nodes
    progress = 0.0
    for span in run.spans(run.seconds):
        ideal_s = run.ideal_step_s(span.nodes)
        reached = _progress(run, span.ended, ideal_s)
        times = [step.time for step in run.new_steps() if span.began < step.time <= span.ended]
        steps = sum(span.began < step.time <= span.ended for step in run.steps)
        gaps = [after - before for before, after in pairwise(times)]
        costs.append(
            EventCost(
                span,
                change=span.nodes - nodes,
                lost_s=span.seconds - (reached - progress) * ideal_s,
                first_step_s=times[0] - span.began if times else None,
                repeated_steps=steps - len(times),
                step_s=median(gaps) if gaps else None,
            )
        )
        nodes = span.nodes
        progress = reached
    return costs


def cost_table(name: str, run: Timeline) -> Table:
    """Return a run's costs, in seconds."""

    def shown(seconds: float | None, digits: int = 1) -> str:
        return "" if seconds is None else f"{seconds:.{digits}f}"

    costs = event_costs(run)
    lost_s = sum(cost.lost_s for cost in costs)
    title = f"{name}: {lost_s:.1f} of {run.seconds:.0f} s lost, cores {run.busy_share:.0%} busy"
    table = Table("at", "event", "nodes", "lasts", "lost", "first step", "repeated", "step", "ideal", title=title)
    for cost in costs:
        table.add_row(
            shown(cost.span.began),
            f"{cost.change:+}" if cost.change else "",
            str(cost.span.nodes),
            shown(cost.span.seconds),
            shown(cost.lost_s),
            shown(cost.first_step_s),
            str(cost.repeated_steps or ""),
            shown(cost.step_s, 2),
            shown(run.ideal_step_s(cost.span.nodes), 2),
        )
    return table
