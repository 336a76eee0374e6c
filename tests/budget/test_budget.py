"""Every test has its turn in CI, and no part of CI costs more than its budget."""

from __future__ import annotations

import subprocess
import sys
from itertools import permutations
from pathlib import Path

import pytest

from benchmarks.testbed.family_clock import FamilyClock
from tests.budget.costs import ALWAYS, ALWAYS_BUDGET, CHEAP_S, QUICK_BUDGET_S, SLICE_BUDGET, Costs
from tests.budget.inventory import all_names, names_in
from tests.budget.selection import COUNTER, choose

ROOT = Path(__file__).parents[2]
RECORD = Costs.load()


def test_every_test_belongs_to_a_tier_or_a_slice():
    parts = ["first", "always", *map(str, RECORD.slice_numbers)]
    placed = set().union(*(choose(part, RECORD, ROOT)[0] for part in parts))
    assert not all_names(ROOT) - placed


def test_a_test_without_a_recorded_cost_always_runs(tmp_path):
    (tmp_path / COUNTER).parent.mkdir(parents=True)
    (tmp_path / COUNTER).write_text("0\n")
    (tmp_path / "tests/test_new.py").write_text("def test_a(): ...\n@pytest.mark.system\ndef test_b(): ...\n")
    assert choose("first", RECORD, tmp_path)[0] == {"tests/test_new.py"}
    for part in ("always", "ci"):
        assert "tests/test_new.py::test_b" in choose(part, RECORD, tmp_path)[0]
    assert "tests/test_new.py::test_b" not in choose("1", RECORD, tmp_path)[0]


def test_the_recorded_costs_are_within_their_budgets():
    assert RECORD.of(RECORD.quick).processor_s <= QUICK_BUDGET_S, "Mark the longest quick tests as slow."
    assert RECORD.of(RECORD.always).share_of(ALWAYS_BUDGET) <= 1
    for number in RECORD.slice_numbers:
        assert RECORD.of(RECORD.slice(number)).share_of(SLICE_BUDGET) <= 1, f"Slice {number} costs too much."


@pytest.mark.parametrize("beginning", ALWAYS)
def test_no_renamed_test_has_dropped_out_of_those_that_always_run(beginning):
    assert any(test.startswith(beginning) for test in RECORD.always & all_names(ROOT))


def test_the_counter_gives_each_slow_test_its_turn(tmp_path):
    (tmp_path / COUNTER).parent.mkdir(parents=True)
    turns = []
    for counter in range(100, 100 + len(RECORD.slice_numbers)):
        (tmp_path / COUNTER).write_text(f"{counter}\n")
        tests, _ = choose("ci", RECORD, tmp_path)
        assert tests >= RECORD.always
        turns += tests - RECORD.always
    assert sorted(turns) == sorted(RECORD.rotating)
    with pytest.raises(pytest.UsageError, match="no slice '99'"):
        choose("99", RECORD, tmp_path)


def test_a_growing_suite_gets_another_slice_and_other_files_keep_theirs():
    tenth = SLICE_BUDGET.processor_s / 10
    costs = Costs({}, {"a::test": 5 * tenth, "b::test": 4 * tenth, "quick": 9 * tenth}, {})
    costs.assign_slices()
    assert costs.slices == {"a": 1, "b": 1}
    costs.processor_s["c::test"] = 6 * tenth
    costs.assign_slices()
    assert costs.slices == {"a": 1, "b": 1, "c": 2}
    costs.processor_s["a::test_more"] = 2 * tenth
    costs.assign_slices()
    assert costs.slices == {"a": 1, "b": 2, "c": 2}


def test_a_cost_does_not_depend_on_the_order_of_its_tests():
    seconds = {"a": 0.1, "b": 0.2, "c": 0.3}
    assert set(map(Costs({}, seconds, seconds).of, permutations(seconds))) == {(0.6, 0.6)}


def test_journeys_that_mostly_wait_fill_a_slice_too():
    tests = ("a::test", "b::test")
    costs = Costs({}, dict.fromkeys(tests, 1), dict.fromkeys(tests, 0.6 * SLICE_BUDGET.serial_s))
    costs.assign_slices()
    assert costs.slice_numbers == [1, 2]


def test_a_cheap_test_always_runs_unless_it_waits_for_processes():
    cheap = {"a::test": CHEAP_S / 2, "b::test": CHEAP_S / 2}
    costs = Costs({}, cheap | {"c::test": 2 * CHEAP_S, "tests/docs/d::test": 2 * CHEAP_S, "quick": 1}, {"b::test": 1})
    assert costs.always == {"a::test", "tests/docs/d::test"}
    assert costs.rotating == {"b::test", "c::test"}


def test_markers_are_read_from_functions_and_from_files(tmp_path):
    path = tmp_path / "test_x.py"
    text = "@pytest.mark.slow\n@other(\n    1,\n)\ndef test_a(): ...\ndef test_b(): ...\n"
    path.write_text(text + "@pytest.mark.slow\n@pytest.mark.large\ndef test_c(): ...\n")
    assert names_in(tmp_path, path) == {"test_x.py::test_a", "test_x.py"}
    path.write_text("pytestmark = [\n    pytest.mark.system,\n]\n" + text)
    assert names_in(tmp_path, path) == {"test_x.py::test_a", "test_x.py::test_b"}
    path.write_text("pytestmark = [pytest.mark.slow, pytest.mark.large]\n" + text)
    assert names_in(tmp_path, path) == set()


def test_the_work_of_an_orphan_is_counted():
    try:
        clock = FamilyClock()
    except OSError as error:
        pytest.skip(str(error))
    orphan = "import os, time\nif not os.fork():\n while time.process_time() < 0.4: pass\n print(time.process_time())"
    own_count = float(subprocess.check_output([sys.executable, "-S", "-c", orphan]))
    assert clock.seconds() > own_count / 2
    clock.close()
