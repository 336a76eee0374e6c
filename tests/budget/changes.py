"""The slow tests of what has changed, as far as their budget goes."""

from __future__ import annotations

import subprocess
from pathlib import Path, PurePosixPath

from tests.budget.costs import CHANGED_BUDGET, Costs, file_of

COUNTER = "tests/budget/counter"


def changed_files(root: Path) -> set[str] | None:
    """Return the files that have changed since the counter was last raised, or None if git cannot tell."""

    def git(*arguments: str) -> list[str]:
        return subprocess.check_output(["git", *arguments], cwd=root, text=True, stderr=subprocess.PIPE).splitlines()

    try:
        (raised,) = git("log", "-1", "--format=%H", "--", COUNTER)
        return {*git("diff", "--name-only", f"{raised}^"), *git("ls-files", "--others", "--exclude-standard")}
    except (OSError, ValueError, subprocess.CalledProcessError):
        return None


def affected(costs: Costs, changed: set[str]) -> list[str]:
    """Return the tests in changed files, and then those in folders that mirror changed code. Cheap ones come first."""
    folders = set()
    for path in map(PurePosixPath, changed):
        if path.suffix == ".md" or path.name.startswith("test_"):
            continue
        package, *below = path.parent.parts or [""]
        mirror = PurePosixPath("tests", {"tessera": "api", "tests": ""}.get(package, package), *below)
        folders |= {mirror, *mirror.parents}  # the tests of a small package lie in the folder above
    tests = [test for test in costs.rotating if file_of(test) in changed or PurePosixPath(test).parent in folders]
    return sorted(tests, key=lambda test: (file_of(test) not in changed, costs.processor_s[test], test))


def affordable(costs: Costs, tests: list[str]) -> set[str]:
    """Return the first of these tests that fit the budget together."""
    taken: set[str] = set()
    for test in tests:
        if costs.of(taken | {test}).share_of(CHANGED_BUDGET) <= 1:
            taken.add(test)
    return taken
