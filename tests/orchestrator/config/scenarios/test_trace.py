"""Traces of machines that come and go: how they are read, and the churn schedule that they become."""

from __future__ import annotations

from pathlib import Path

import pytest

from orchestrator.config.scenarios.churn import parse_schedule
from orchestrator.config.scenarios.trace import TraceLine, churn_from_trace, read_trace

PARTICIPANTS = [("amber-bear", 0, 0), ("calm-crane", 1, 0)]


def test_a_trace_is_sorted_by_time(tmp_path: Path) -> None:
    path = tmp_path / "trace.csv"
    path.write_text("0,add,a\n2000,add,b\n\n1500,add,c\n3000,remove,a\n9000,add,a\n")
    lines = read_trace(path)
    assert [(line.second, line.add, line.node) for line in lines][:3] == [
        (0.0, True, "a"),
        (1.5, True, "c"),
        (2.0, True, "b"),
    ]
    assert len(lines) == 5


@pytest.mark.parametrize(
    "text",
    ["0,add", "x,add,a", "0,grow,a", "-5,add,a", "0,remove,a", "0,add,a\n1,add,a", "\xff\xfe,add,a", "nan,add,a"],
)
def test_a_malformed_trace_is_refused_with_its_line(tmp_path: Path, text: str) -> None:
    path = tmp_path / "trace.csv"
    path.write_text(text)
    with pytest.raises(ValueError, match=r"trace\.csv, line \d"):
        read_trace(path)


def test_a_missing_or_binary_trace_is_refused(tmp_path: Path) -> None:
    (tmp_path / "bytes").write_bytes(b"\xff\xfe\x00")
    for name in ("none", "bytes"):
        with pytest.raises(ValueError, match="cannot be read"):
            read_trace(tmp_path / name)


def test_the_first_machines_of_a_trace_stand_for_the_first_participants() -> None:
    lines = [
        TraceLine(5.0, True, "a"),
        TraceLine(5.0, True, "b"),
        TraceLine(5.0, True, "c"),
        TraceLine(25.0, True, "d"),
    ]
    lines += [TraceLine(45.0, False, "b"), TraceLine(65.0, False, "d"), TraceLine(85.0, True, "b")]
    texts = churn_from_trace(lines, ["amber-bear", "calm-crane"], 2.0)
    assert texts == [
        "join at second 0.0",
        "join at second 10.0",
        "remove calm-crane at second 20.0",
        "remove newcomer-2 at second 30.0",
        "join at second 40.0",
    ]
    assert len(parse_schedule(texts, PARTICIPANTS, 10)) == len(texts)
    assert churn_from_trace([], []) == []
