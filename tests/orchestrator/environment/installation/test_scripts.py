"""The scripts leave the user's paths their meaning. Python is a small script here, which prints how it was called."""

import os
import shutil
import subprocess

import pytest

from orchestrator.environment.installation.import_path import ROOT


@pytest.fixture
def project(tmp_path):
    """The user's folder, beside a clone."""
    clone = tmp_path / "the clone"
    shutil.copytree(ROOT / "scripts", clone / "scripts")
    shutil.copy(ROOT / "pyproject.toml", clone)
    (clone / ".venv/bin").mkdir(parents=True)
    for name, text in (("python", 'case "$*" in *pip*|-c*) ;; *) printf "%s\\n" "$PWD" "$@";; esac'), ("uv", "")):
        (clone / ".venv/bin" / name).write_text(f"#!/bin/sh\n{text}\n")
        (clone / ".venv/bin" / name).chmod(0o755)
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def call(project, *command):
    """Return the folder in which Python has run, and its arguments."""
    environment = {"PATH": os.environ["PATH"], "UV_TORCH_BACKEND": "cpu"}
    output = subprocess.check_output(command, cwd=project, env=environment, text=True)
    return [line for line in output.splitlines() if not line.startswith("Installing")]


@pytest.mark.parametrize("name", ["with-ray", "join", "quickstart", "open-demo"])
def test_a_script_stays_in_the_users_folder_however_it_is_called(project, name):
    relative = f"../the clone/scripts/{name}"
    (project / "link").symlink_to(relative)
    for path in (relative, project / relative, "./link"):
        folder, *arguments = call(project, path, "./my file")
        assert folder == str(project)
        assert arguments[0] == "-P" and arguments[-1] == "./my file"


@pytest.mark.parametrize("option", [["--json", "out.json"], ["--json=out.json"]])
def test_a_benchmark_writes_its_results_into_the_users_folder(project, option):
    *_, path, setting = call(project, "../the clone/scripts/bench", "plan", *option, "train.steps=2")
    assert (path.removeprefix("--json="), setting) == (str(project / "out.json"), "train.steps=2")
