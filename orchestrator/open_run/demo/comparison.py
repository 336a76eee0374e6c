"""The loss and the bytes of the open demo beside those of its exact control. Pure functions of two reports."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from rich.console import Group
from rich.table import Table
from rich.text import Text

from orchestrator.telemetry.format.text import count, loss, share, size

FLOAT_BYTES = 4
MAX_LOSS_ROWS = 5
CAVEAT = (
    "The control is one PyTorch process with the same model size, samples and optimizer, but without codec "
    "and local steps. Its loss is measured. Its bytes are calculated: they are what the same machines would send in "
    "32 bits, with an average in every step. Such a short run with an untuned rate can beat its control, and does not "
    "predict a large one."
)


@dataclass(frozen=True)
class Traffic:
    """The bytes that all machines send together."""

    boundaries: int
    averaging: int


def exact_traffic(report: Mapping[str, Any]) -> Traffic:
    """Return what exact training would send for the tokens and the members of each step of a report.

    Every token crosses each boundary twice. The n members of a stage exchange 2(n - 1) copies of its gradient if all
    compute. One that only keeps the state gets one copy.
    """
    config = report["config"]
    crossings = 2 * (config["layout"]["stages"] - 1)
    boundaries = report["totals"]["tokens"] * crossings * config["model"]["hidden_size"] * FLOAT_BYTES
    parameters = {member["stage"]: member["parameters"] for member in report["participants"] if member["parameters"]}
    copied = 0
    for step in report["steps"]:
        members = Counter(step["stages"].values())
        computing = Counter(step["stages"][name] for name, microbatches in step["counted"].items() if microbatches)
        for stage, number in computing.items():
            copies = 2 * (number - 1) + members[stage] - number
            copied += copies * parameters[stage]
    # The report of a long run has only a sample of its steps.
    scale = report["totals"]["steps"] / max(1, len(report["steps"]))
    return Traffic(boundaries, round(copied * FLOAT_BYTES * scale))


def comparison(report: Mapping[str, Any], control: Mapping[str, Any]) -> Group:
    """Return the table for the report.json of the open run and that of its control, with what it means."""
    totals = report["totals"]
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("")
    for heading in ("open run", "exact control", "open / exact"):
        table.add_column(heading, justify="right", no_wrap=True)
    for step, opened, exact in _validations(report, control):
        table.add_row(f"validation loss after step {step}", loss(opened), loss(exact), _ratio(opened, exact))
    traffic = exact_traffic(report)
    for label, sent, calculated in (
        ("sent between stages", totals["boundary_bytes"], traffic.boundaries),
        ("sent for averaging", totals["averaging_bytes"], traffic.averaging),
    ):
        table.add_row(label, size(sent), size(calculated), _ratio(sent, calculated))
    table.add_row("all other messages", size(totals["control_bytes"]), "not calculated", "")
    dropped = totals.get("dropped_tokens", 0)
    planned = dropped + totals["tokens"]
    late = f"The open run dropped {share(dropped / max(1, planned))} of its {count(planned)} tokens, which came late."
    return Group(table, Text(), Text(f"{late} {CAVEAT}" if dropped else CAVEAT))


def _validations(report: Mapping[str, Any], control: Mapping[str, Any]) -> list[tuple[int, float, float]]:
    """Return the step and both losses of some validations that both runs have, including the last one."""
    exact = {point["step"]: point["loss"] for point in control["validation"]}
    calibrating = report["config"]["codec"].get("calibration_steps", [])
    rows = []
    for point in report["validation"]:
        step = point["step"] - sum(number < point["step"] for number in calibrating)
        if step and point["loss"] is not None and exact.get(step) is not None:
            rows.append((step, point["loss"], exact[step]))
    stride = max(1, -(-len(rows) // MAX_LOSS_ROWS))
    return rows[::-stride][::-1]


def _ratio(opened: float, exact: float) -> str:
    return f"{opened / exact:.3f}" if exact else "–"
