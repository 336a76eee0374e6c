"""A foreign package with the name of one of ours is reported before it is imported."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from orchestrator.environment.installation.import_path import ROOT, check_packages


def version_command(folder: Path, **environment: str) -> subprocess.CompletedProcess[str]:
    """Run `python -m orchestrator --version` in a folder."""
    command = [sys.executable, "-m", "orchestrator", "--version"]
    env = os.environ | {"PYTHONPATH": str(ROOT)} | environment
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("name", ["actors/__init__.py", "sharding.py"])
def test_a_package_of_the_user_that_hides_ours_is_named(name: str, tmp_path: Path) -> None:
    hiding = tmp_path / name
    hiding.parent.mkdir(exist_ok=True)
    hiding.write_text("raise SystemExit('imported')\n")
    done = version_command(tmp_path)
    assert done.returncode == 2
    package = name.partition(".")[0].partition("/")[0]
    assert done.stderr.startswith(f"tessera: {tmp_path / name.removesuffix('/__init__.py')} hides")
    assert f"`{package}`" in done.stderr and done.stderr.count("\n") == 1


@pytest.mark.slow
def test_a_folder_without_python_files_hides_nothing(tmp_path: Path) -> None:
    (tmp_path / "actors").mkdir()
    assert version_command(tmp_path).stdout.startswith("tessera ")


def test_the_packages_of_the_sources_are_found() -> None:
    check_packages()
