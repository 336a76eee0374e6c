"""A change runs the slow tests that cover it, and all others get their turn."""

import os
import subprocess
import sys
from fnmatch import fnmatch
from pathlib import Path

import pytest

from tests.selection import history
from tests.selection.order import in_turn, running_order, touched
from tests.selection.subjects import SUBJECTS, Closeness, covered_by

ROOT = Path(__file__).parents[2]
FILES = [f"tests/test_{number}.py" for number in range(400)]


def write(root, path, text=""):
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).write_text(text)


def git(root, *command, hours=0):
    date = f"@{1_800_000_000 + hours * 3600} +0000"
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"]
    environment = os.environ | {"GIT_COMMITTER_DATE": date, "GIT_AUTHOR_DATE": date}
    subprocess.run(["git", *identity, *command], cwd=root, env=environment, check=True, capture_output=True)


def commit(root, *paths, hours):
    for path in paths:
        write(root, path, f"# {hours}\n")
    git(root, "add", "--all")
    git(root, "commit", "--message", "A change", hours=hours)


@pytest.fixture
def root(tmp_path):
    git(tmp_path, "init", "--initial-branch", "main")
    return tmp_path


def test_a_change_is_what_is_not_committed_and_the_last_days_commits(root):
    commit(root, "old.py", "edited.py", hours=0)
    commit(root, "a b.py", hours=30)
    commit(root, "größe.py", hours=40)
    write(root, "edited.py", "edited")
    write(root, "new.py")
    assert history.changes(root) == [{"edited.py", "new.py"}, {"größe.py"}, {"a b.py"}]
    assert history.turn(root) == 3


def test_a_merge_changes_all_that_its_branch_has_changed_however_long_ago(root):
    commit(root, "old.py", hours=0)
    git(root, "switch", "--create", "feature")
    commit(root, "early.py", hours=1)
    commit(root, "late.py", hours=100)
    git(root, "switch", "main")
    git(root, "merge", "--no-ff", "--message", "Merge", "feature", hours=200)
    assert history.changes(root) == [set(), {"early.py", "late.py"}]


@pytest.mark.parametrize(
    ("changed", "closeness"),
    [
        ("tests/actors/keeping/worlds/test_keeper.py", Closeness.OWN),
        ("checkpoint/reader.py", Closeness.IMPORTED),
        ("tests/helper.py", Closeness.IMPORTED),
        ("sharding/config.py", Closeness.IMPORTED),
        ("tests/actors/conftest.py", Closeness.IMPORTED),
        ("actors/keeping/choice.py", Closeness.FOLDER),
        ("actors/keeping/deeper/choice.py", Closeness.AREA),
        ("actors/faults/log.py", None),
        ("checkpoint/format.py", None),
    ],
)
def test_a_file_covers_what_it_imports_and_the_folder_that_it_mirrors(tmp_path, changed, closeness):
    file = "tests/actors/keeping/worlds/test_keeper.py"
    write(tmp_path, file, "from checkpoint import reader\nfrom tests.helper import world\n")
    write(tmp_path, "tests/helper.py", "import sharding.config\n")
    write(tmp_path, "checkpoint/reader.py", "import checkpoint.format\n")
    for path in ("checkpoint/format.py", "sharding/config.py", "actors/keeping/choice.py"):
        write(tmp_path, path)
    assert covered_by(tmp_path, file).closeness([changed]) is closeness


def test_the_newest_change_comes_first_and_within_it_the_closest_test(tmp_path):
    files = [f"tests/actors/{name}.py" for name in ("a/test_other", "a/test_new", "b/test_old", "c/test_untouched")]
    for file in files:
        write(tmp_path, file)
        write(tmp_path, file.removeprefix("tests/").replace("test_", ""))
    covered = {file: covered_by(tmp_path, file) for file in reversed(files)}
    assert touched(covered, [set(), {"actors/a/new.py"}, {"actors/b/old.py"}]) == [files[1], files[0], files[2]]


def test_a_change_to_a_club_runs_its_journeys_and_one_to_the_core_its_worlds():
    journey = covered_by(ROOT, "tests/system/commands/test_club.py")
    worlds = covered_by(ROOT, "tests/actors/steps/worlds/test_worlds.py")
    assert journey.closeness(["orchestrator/club/life/any.py"]) is Closeness.AREA
    assert worlds.closeness(["actors/steps/rounds/any.py"]) is Closeness.AREA
    assert worlds.closeness(["orchestrator/club/life/any.py"]) is None


def test_no_renamed_test_or_source_has_lost_its_subjects():
    listed = subprocess.check_output(["git", "-c", f"safe.directory={ROOT}", "ls-files"], cwd=ROOT, text=True).split()
    for tests, subjects in SUBJECTS.items():
        assert any(fnmatch(path, f"tests/{tests}") for path in listed), tests
        for subject in subjects:
            assert any(fnmatch(path, f"{subject}*") for path in listed), subject


@pytest.mark.parametrize("first_turn", [0, 4711])
def test_every_file_gets_its_turn(first_turn):
    turns = range(first_turn, first_turn + 2 * len(FILES))
    assert {file for turn in turns[:35] for file in in_turn(FILES, turn)[:20]} == set(FILES)
    assert {in_turn(FILES[:100], turn)[0] for turn in turns} == set(FILES[:100])


def test_a_large_change_leaves_room_for_the_others():
    order = running_order(FILES[100:], FILES)
    assert order[:8] == [*FILES[100:103], FILES[0], *FILES[103:106], FILES[1]]
    assert sorted(order) == sorted(FILES)
    assert running_order([], FILES) == FILES


PROJECT = {
    "conftest.py": """
import time
from tests.selection.plugins import Deadline, Slice

def pytest_addoption(parser):
    parser.addoption("--slice")

def pytest_configure(config):
    time.time = lambda: getattr(time, "passed", 0)
    part = config.getoption("slice")
    config.pluginmanager.register(Slice(part) if part else Deadline(config.rootpath, until=100))
""",
    "pytest.ini": "[pytest]\nmarkers =\n    always\n    lengthy\n",
    ".gitignore": "__pycache__\n",
    "tests/job/test_job.py": "import pytest, time\n@pytest.mark.always\ndef test(): time.passed = 50\n",
    "tests/club/test_rule.py": "import pytest, time\n@pytest.mark.lengthy\ndef test_long(): ...\n"
    "def test(): time.passed = 101\ndef test_late(): ...\n",
    "tests/core/test_step.py": "def test(): ...\n",
    "club/rule.py": "",
}


def outcomes(root, *arguments):
    command = [sys.executable, "-P", "-m", "pytest", "-v", "-p", "no:cacheprovider", *arguments]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "COLUMNS": "200"}
    printed = subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, check=True).stdout
    return [line.split()[:2] for line in printed.splitlines() if line.startswith("tests/")], printed


@pytest.fixture
def project(root):
    for path, text in PROJECT.items():
        write(root, path, text)
    commit(root, hours=0)
    commit(root, "club/rule.py", hours=48)
    return root


@pytest.mark.slow
def test_no_test_begins_after_the_deadline_and_the_touched_ones_among_those_are_named(project):
    ran, printed = outcomes(project)
    assert ran == [
        ["tests/job/test_job.py::test", "PASSED"],
        ["tests/club/test_rule.py::test_long", "POSTPONED"],
        ["tests/club/test_rule.py::test", "PASSED"],
        ["tests/club/test_rule.py::test_late", "POSTPONED"],
        ["tests/core/test_step.py::test", "POSTPONED"],
    ]
    assert "\nscripts/test tests/club/test_rule.py\n" in printed and "2 passed, 3 postponed" in printed


@pytest.mark.slow
def test_the_slices_together_have_each_test_once(project):
    ran = [name for number in (1, 2) for name, _ in outcomes(project, f"--slice={number}/2")[0]]
    assert len(ran) == len(set(ran)) == 5
