"""A shell completes commands, settings and their values."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from orchestrator.cli.completion import SHELLS, complete_assignment, complete_run, shell_script
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.run.local.active_runs import ActiveRun, runs_folder

ROOT = Path(__file__).resolve().parents[3]
BASH = """
tessera() { "$PYTHON" -m orchestrator "$@"; }
eval "$(tessera completion bash)"
for COMP_LINE in "$@"; do
    COMP_POINT=${#COMP_LINE} COMP_TYPE=9 COMPREPLY=()
    _python_argcomplete tessera 2> /dev/null
    echo "${COMPREPLY[*]}"
done
"""


def completed(*lines: str) -> list[str]:
    """Return what bash offers after each line."""
    environment = os.environ | {"PYTHON": sys.executable, "PYTHONPATH": os.pathsep.join([str(ROOT), *sys.path])}
    command = ["bash", "-c", BASH, "bash", *lines]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    return [line.strip() for line in done.stdout.splitlines()]


@pytest.mark.slow
def test_bash_completes_commands_settings_and_values() -> None:
    assert completed("tessera si", "tessera simulate optimizer.na", "tessera train optimizer.name=ad") == [
        "simulate",
        "optimizer.name=",
        "adamw",
    ]


@pytest.mark.parametrize("shell", SHELLS)
def test_every_shell_has_a_script(shell: str) -> None:
    assert "tessera" in shell_script(shell)


def test_every_offered_value_is_accepted() -> None:
    offered = [value for key in complete_assignment("") for value in complete_assignment(key)]
    assert {"telemetry.wandb=disabled", "ray.dashboard=true"} <= set(offered)
    for value in offered:
        try:
            load(None, [value])
        except ConfigError as error:
            assert "needs" in str(error)  # another setting


def test_runs_are_offered_by_their_ids(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Two sites of one run on this machine have a note each."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    for name in ("otter@one", "otter@two"):
        ActiveRun("otter", "127.0.0.1:6379", "", 1).write(name)
    (runs_folder() / "damaged.json").write_text("{")
    assert complete_run() == ["otter"]


def test_a_value_without_choices_has_no_completions() -> None:
    assert complete_assignment("train.steps=") == complete_assignment("train.zzz=") == []
