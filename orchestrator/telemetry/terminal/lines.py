"""The text of incidents, events and steps, which all displays share."""

from __future__ import annotations

import textwrap

from actors.interface.status import Event
from actors.run_events.base import Severity
from actors.steps.consensus.commit_record import CommitRecord
from orchestrator.telemetry.format.text import shorten
from orchestrator.telemetry.incidents.incident import Incident
from sharding.plan.named_sums import EXPERT_LOAD

SYMBOLS = {Severity.INFO: "·", Severity.WARNING: "!", Severity.ERROR: "✗"}
"""The symbols that begin a line. They alone distinguish the severities."""


def incident_line(incident: Incident) -> str:
    """Return an incident on one line, without control characters."""
    return shorten(f"{SYMBOLS[incident.severity]} {incident.sentence}", 500)


def traceback_lines(incident: Incident) -> str:
    """Return an incident's traceback, indented so that no line of it passes for one of the run."""
    return textwrap.indent(incident.traceback, "    ")


def event_line(event: Event) -> str:
    """Return an event on one line, without control characters."""
    return shorten(f"{event.participant or 'run'}: {event.kind}: {event.detail}", 300)


def step_figures(record: CommitRecord) -> list[str]:
    """Return a step's learning rate, gradient norm and metrics. Of the expert loads, only the largest is shown."""
    figures = [f"lr {record.lr:.3g}"]
    if record.grad_norm is not None:
        figures.append(f"grad norm {record.grad_norm:.4g}")
    figures += [
        f"{shorten(name, 64)} {value:.4g}" for name, value in record.metrics if not name.startswith(EXPERT_LOAD)
    ]
    if loads := [value for name, value in record.metrics if name.startswith(EXPERT_LOAD)]:
        figures.append(f"largest expert load {max(loads):.3g}")
    return figures
