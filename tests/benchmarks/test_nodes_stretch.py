"""The choice of the stretch of a spot trace that `scripts/bench nodes` replays."""

from __future__ import annotations

from itertools import accumulate

import pytest

from benchmarks.nodes.stretch import STORED, choose_stretch, read_stretch
from orchestrator.config.scenarios.trace import TraceLine


def trace(*groups, apart_s=0.0):
    """Five nodes at first. Each (gap, size) removes the oldest after a gap, and adds as many after another."""
    present = [f"n{number}" for number in range(5)]
    lines = [TraceLine(0, True, node) for node in present]
    second = 0
    for gap, size in groups:
        second += gap
        lines += [TraceLine(second + index * apart_s, False, present.pop(0)) for index in range(size)]
        second += gap
        for _ in range(size):
            present.append(f"n{len(lines)}")
            lines.append(TraceLine(second, True, present[-1]))
    return lines


@pytest.mark.parametrize("name", ["p3", "g4dn"])
def test_a_stored_stretch_has_16_events_on_two_to_five_nodes_and_is_replayed_whole(name):
    path = STORED / f"{name}.csv"
    stretch = read_stretch(path)
    nodes = list(accumulate((1 if line.add else -1 for line in stretch.lines), initial=len(stretch.first_nodes)))
    assert (len(stretch.lines), min(nodes), max(nodes), stretch.lost_majorities) == (16, 2, 5, 1)
    assert stretch.as_trace() == path.read_text()
    schedule = stretch.schedule()
    assert (schedule[0][0], schedule[-1][0]) == pytest.approx((30, 450))


def test_the_stretch_nearest_to_an_hour_is_chosen_among_those_with_a_lost_majority():
    without_majority = [(210, 1)] * 8  # exactly the wanted length
    short = [(60, 3), *[(60, 1)] * 5]
    near = [(280, 3), *[(280, 1)] * 5]
    stretch = choose_stretch(trace(*without_majority, (9000, 1), *short, (9000, 1), *near))
    assert (stretch.lost_majorities, stretch.seconds) == (1, 11 * 280)


def test_removals_within_seconds_are_one_group():
    stretch = choose_stretch(trace((300, 3), *[(300, 1)] * 5, apart_s=2))
    assert stretch.lost_majorities == 1
    assert len(stretch.schedule()[0][1]) == 3


def test_a_run_with_five_nodes_ignores_further_ones():
    lines = trace((300, 3), *[(300, 1)] * 5)
    others = [TraceLine(700, True, "late"), TraceLine(800, False, "late")]
    brief = [TraceLine(400, True, "brief"), TraceLine(401, False, "brief")]
    assert choose_stretch(sorted(lines + others + brief, key=lambda line: line.second)) == choose_stretch(lines)


def test_a_trace_without_a_lost_majority_is_replayed_with_a_note(tmp_path, capsys):
    (path := tmp_path / "calm.csv").write_text(choose_stretch(trace(*[(300, 2)] * 4)).as_trace())
    assert len(read_stretch(path).lines) == 16
    assert "has a lost majority" in capsys.readouterr().err


@pytest.mark.parametrize("groups", [[(300, 1)] * 7, [(300, 4)] * 4], ids=["too short", "one node left"])
def test_a_trace_without_a_stretch_is_refused(groups):
    with pytest.raises(ValueError, match="no stretch of 16 events"):
        choose_stretch(trace(*groups))
