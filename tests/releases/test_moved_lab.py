"""Benchmarks and test beds work under the names that they had inside `orchestrator`."""

import importlib
import os
import shutil
import subprocess
import sys

import pytest

from orchestrator.installation.import_path import ROOT


def test_an_old_module_is_the_new_one_with_a_warning():
    with pytest.warns(FutureWarning, match="orchestrator.testbed is now benchmarks.testbed") as warned:
        import orchestrator.testbed.netlab.nat as old
    assert old is importlib.import_module("benchmarks.testbed.netlab.nat")
    assert warned[0].filename == __file__
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("orchestrator.testbed.nothing")


def old_command(root, cwd):
    command = [sys.executable, "-m", "orchestrator.benchmarks", "--help"]
    return subprocess.run(command, cwd=cwd, env=os.environ | {"PYTHONPATH": str(root)}, capture_output=True, text=True)


@pytest.mark.slow
def test_the_old_command_runs_from_a_checkout_in_any_folder(tmp_path):
    done = old_command(ROOT, tmp_path)
    assert done.returncode == 0 and "scripts/bench" in done.stdout and "is now benchmarks" in done.stderr


def test_without_a_checkout_one_line_says_where_they_are(tmp_path):
    shutil.copytree(ROOT / "orchestrator", tmp_path / "orchestrator", ignore=shutil.ignore_patterns("__pycache__"))
    done = old_command(tmp_path, tmp_path)
    assert done.returncode == 1 and done.stderr.count("\n") == 1 and "benchmarks/ of a checkout" in done.stderr
