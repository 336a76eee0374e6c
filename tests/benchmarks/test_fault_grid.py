"""Which participants a benchmark with faults calls recovered."""

from __future__ import annotations

from typing import Any

from benchmarks.fault_grid import find_cell_problems


def test_a_participant_has_recovered_if_it_takes_part_in_a_later_step() -> None:
    """It may miss the last steps: it moves to another stage, which takes some time."""
    present = [["ann", "bob"], ["bob"], ["ann", "bob"], ["bob"]]
    steps: list[dict[str, Any]] = [
        {"step": step, "loss": 1.0, "grad_norm": 1.0, "stages": {}, "hashes": dict.fromkeys(names, "h"), "counted": {}}
        for step, names in enumerate(present)
    ]
    report: dict[str, Any] = {"steps": steps, "totals": {"outcome": "finished"}, "config": {"layout": {"stages": 0}}}
    for name, at, problems in (("ann", 0, []), ("ann", 2, ["ann did not recover"]), ("", 2, [])):
        report["events"] = [{"kind": "fault", "data": {"participant": name, "step": at}}]
        assert find_cell_problems(report, {"steps": steps}, 4) == problems
