"""Equivalent mutants: how entries match, and that those of the project match code."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.mutation import equivalent
from benchmarks.mutation.equivalent import Equivalent
from benchmarks.mutation.operators.mutant import Mutant
from benchmarks.mutation.operators.points import Point, points
from benchmarks.mutation.operators.source import Source
from benchmarks.mutation.running.pool import ROOT
from benchmarks.mutation.running.targets import AREAS, WITHOUT, area_of

TEXT = "class A:\n    def f(self, a):\n        return a < 1\n"
ENTRY = Equivalent("a.py", "A.f", "comparison", "return a < 1", "return a <= 1", "a is never 1 here")


def comparison(text: str) -> tuple[Point, list[Mutant]]:
    found = next(each for each in points(Source("a.py", text.encode())) if each.spot.operator == "comparison")
    return found, [Mutant(found, change) for change in found.spot.changes]


def test_an_entry_matches_its_mutant_wherever_the_function_is() -> None:
    for text in (TEXT, "import os\n\n\n" + TEXT):
        _, (or_equal, greater) = comparison(text)
        assert equivalent.reason([ENTRY], or_equal) == "a is never 1 here"
        assert equivalent.reason([ENTRY], greater) == ""


def test_a_star_matches_every_change_of_the_operator() -> None:
    _, mutants = comparison(TEXT)
    entry = replace(ENTRY, after="*")
    assert [equivalent.reason([entry], mutant) for mutant in mutants] == ["a is never 1 here"] * 2


@pytest.mark.parametrize(
    "other",
    [{"file": "b.py"}, {"function": "A.g"}, {"operator": "number"}, {"before": "return a < 2"}, {"after": "return 1"}],
    ids=lambda other: next(iter(other)),
)
def test_an_entry_that_matches_nothing_is_reported(other: dict[str, str]) -> None:
    point, _ = comparison(TEXT)
    entry = replace(ENTRY, **other)
    assert equivalent.stale([ENTRY, entry], [point]) == [entry]


def test_an_entry_needs_a_reason() -> None:
    with pytest.raises(ValueError, match="no reason"):
        replace(ENTRY, reason="equivalent")


def test_entries_are_read_from_a_file(tmp_path: Path) -> None:
    path = tmp_path / "equivalent.toml"
    assert equivalent.load(path) == []
    names = ("file", "function", "operator", "before", "after", "reason")
    lines = [f'{name} = "{getattr(ENTRY, name)}"' for name in names]
    path.write_text("\n".join(["[[equivalent]]", *lines]), encoding="utf-8")
    assert equivalent.load(path) == [ENTRY]


@pytest.mark.slow
def test_every_entry_of_the_project_matches_code_that_is_mutated() -> None:
    entries = equivalent.load()
    assert [entry.file for entry in entries if not area_of(entry.file)] == []
    files = {entry.file for entry in entries}
    found = [point for file in files for point in points(Source(file, (ROOT / file).read_bytes()))]
    assert equivalent.stale(entries, found) == [], "correct these entries, or delete them"


def test_every_pattern_of_the_areas_names_files_that_exist() -> None:
    patterns = [pattern for area in AREAS for pattern in (*area.globs, *area.without)]
    assert [pattern for pattern in (*patterns, *WITHOUT) if not any(ROOT.glob(pattern))] == []
