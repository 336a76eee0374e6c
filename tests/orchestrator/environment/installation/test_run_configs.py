"""`tessera init` writes run configs and never replaces a file."""

from __future__ import annotations

import os
import shlex
import subprocess
from pathlib import Path

import pytest

from orchestrator.cli.main import main
from orchestrator.cli.parser import parse_arguments
from orchestrator.config.loading import load
from orchestrator.environment.installation.run_configs import RUN_CONFIGS, next_commands


def test_init_writes_run_configs_and_the_commands_that_use_them(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = tmp_path / "my runs"
    assert main(["init", str(folder)]) == 0
    output = capsys.readouterr().out
    assert f"tessera simulate --config '{folder / 'quickstart.yaml'}'\n" in output
    assert (folder / "slurm.sbatch").exists() and "slurm.sbatch" in output
    assert (folder / "facts.jsonl").exists() and output.count("--config") == len(list(folder.glob("*.yaml")))
    assert load(str(folder / "quickstart.yaml")) == load(str(RUN_CONFIGS / "quickstart.yaml"))


def test_the_batch_script_asks_for_cores_and_memory_and_trains_the_config_of_its_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert main(["init", "our runs"]) == 0 == main(["init", str(tmp_path / "our runs")])
    script = Path("our runs/slurm.sbatch").read_text()
    assert "\n#SBATCH --cpus-per-task=" in script and "\n#SBATCH --mem=" in script and "my-runs" not in script
    Path("tessera").write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
    Path("tessera").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    words = subprocess.check_output(["bash", "our runs/slurm.sbatch"], text=True).splitlines()
    assert words == ["slurm", "train", "--config", "our runs/cluster.yaml"]


def test_init_replaces_no_file_and_then_writes_none(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    own = tmp_path / "quickstart.yaml"
    own.write_text("mine")
    assert main(["init", str(tmp_path)]) == 2
    assert str(own) in capsys.readouterr().err
    assert own.read_text() == "mine" and list(tmp_path.iterdir()) == [own]


def test_init_says_why_a_folder_cannot_be_written(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "file").write_text("")
    assert main(["init", str(tmp_path / "file" / "runs")]) == 2
    assert capsys.readouterr().err == f"tessera: Cannot write run configs to {tmp_path}/file/runs: Not a directory.\n"


def test_init_needs_no_folder_and_can_be_repeated(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["init"]) == 0 == main(["init"])
    assert "tessera plan --config my-runs/mixed_homes.yaml\n" in capsys.readouterr().out
    for _, command in next_commands(Path("my-runs")):
        assert Path(parse_arguments(shlex.split(command)[1:]).config).exists()
