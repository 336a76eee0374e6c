"""Every test has its turn in CI, and no part of CI costs more than its budget."""

from __future__ import annotations

import subprocess
import sys
from itertools import permutations
from pathlib import Path

import pytest

from tests.budget.changes import COUNTER, affected, affordable, changed_files
from tests.budget.costs import ALWAYS, ALWAYS_BUDGET, CHANGED_BUDGET, QUICK_BUDGET_S, SLICE_BUDGET, Costs, file_of
from tests.budget.inventory import all_names, names_in
from tests.budget.recorder import FamilyClock
from tests.budget.selection import choose

ROOT = Path(__file__).parents[2]
RECORD = Costs.load()


def test_every_test_belongs_to_a_tier_or_a_slice():
    placed = RECORD.quick.union(RECORD.always, *map(RECORD.slice, RECORD.slice_numbers))
    existing = all_names(ROOT)
    assert not existing - placed, f"Run: TESSERA_RECORD=1 scripts/test {' '.join(sorted(existing - placed))}"
    assert not placed - existing, "These tests are gone. Recording any test deletes their costs."


def test_the_recorded_costs_are_within_their_budgets():
    assert RECORD.of(RECORD.quick).processor_s <= QUICK_BUDGET_S, "Mark the longest quick tests as slow."
    assert RECORD.of(RECORD.always).share_of(ALWAYS_BUDGET) <= 1
    for number in RECORD.slice_numbers:
        assert RECORD.of(RECORD.slice(number)).share_of(SLICE_BUDGET) <= 1, f"Slice {number} costs too much."


@pytest.mark.parametrize("beginning", ALWAYS)
def test_no_renamed_test_has_dropped_out_of_those_that_always_run(beginning):
    assert any(test.startswith(beginning) for test in RECORD.always)


def test_the_counter_gives_each_slow_test_its_turn(tmp_path):
    (tmp_path / COUNTER).parent.mkdir(parents=True)
    turns = []
    for counter in range(100, 100 + len(RECORD.slice_numbers)):
        (tmp_path / COUNTER).write_text(f"{counter}\n")
        tests, line = choose("ci", RECORD, tmp_path)
        assert tests >= RECORD.always and "no history" in line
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


def test_changed_tests_come_before_those_of_changed_code_and_the_budget_ends_both():
    shares = {"actors/shards/test_a": 0.5, "actors/shards/test_b": 0.1, "system/test_c": 0.6, "system/test_d": 0.1}
    costs = Costs({}, {f"tests/{name}.py::test": shares[name] * CHANGED_BUDGET.processor_s for name in shares}, {})
    wanted = affected(costs, {"actors/shards/storage/part_saver.py", "tests/system/test_c.py", "README.md", "LICENSE"})
    assert [Path(file_of(test)).stem for test in wanted] == ["test_c", "test_b", "test_a"]
    assert affordable(costs, wanted) == set(wanted[:2])


def test_changes_count_from_the_commit_that_raised_the_counter(tmp_path):
    git = ["git", "-C", tmp_path, "-c", "user.name=test", "-c", "user.email=test@example.org"]
    subprocess.run([*git, "init", "-q"], check=True)
    (tmp_path / COUNTER).parent.mkdir(parents=True)
    for name in ("landed.py", COUNTER, "committed.py"):
        (tmp_path / name).write_text("1")
        subprocess.run([*git, "add", name], check=True)
        subprocess.run([*git, "commit", "-q", "--no-gpg-sign", "-m", name], check=True)
    (tmp_path / "new.py").touch()
    assert changed_files(tmp_path) == {COUNTER, "committed.py", "new.py"}


def test_markers_are_read_from_functions_and_from_files(tmp_path):
    path = tmp_path / "test_x.py"
    text = "@pytest.mark.slow\n@other(\n    1,\n)\ndef test_a(): ...\ndef test_b(): ...\n"
    path.write_text(text + "@pytest.mark.slow\n@pytest.mark.large\ndef test_c(): ...\n")
    assert names_in(tmp_path, path) == {"test_x.py::test_a", "test_x.py"}
    path.write_text("pytestmark = [\n    pytest.mark.system,\n]\n" + text)
    assert names_in(tmp_path, path) == {"test_x.py::test_a", "test_x.py::test_b"}


def test_the_work_of_an_orphan_is_counted():
    try:
        clock = FamilyClock()
    except OSError as error:
        pytest.skip(str(error))
    orphan = "import os, time\nif not os.fork():\n while time.process_time() < 0.4: pass\n print(time.process_time())"
    own_count = float(subprocess.check_output([sys.executable, "-S", "-c", orphan]))
    assert clock.seconds() > own_count / 2
    clock.close()
