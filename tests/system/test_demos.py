"""`tessera quickstart` and `tessera open-demo` as users run them. `commands/` has shorter runs of them."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from orchestrator.environment.installation.import_path import PACKAGES, ROOT
from orchestrator.open_run.demo import janitor, open_demo

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("no_forks")]


def tessera(folder: Path, *arguments: str, sources: Path = ROOT) -> tuple[int, str]:
    """Run a command as a user with a new home folder. Return its exit code and its output."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("XDG_")}
    variables |= {"HOME": str(folder / "home"), "PYTHONPATH": str(sources), "COLUMNS": "200"}
    command = [sys.executable, "-m", "orchestrator", *arguments]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=1700, check=False)
    return done.returncode, done.stdout + done.stderr


def test_the_quickstart_fails_if_the_peers_do_not_train_as_one_process_does(tmp_path):
    sources = tmp_path / "sources"
    for name in (*PACKAGES, "cluster_configs"):
        shutil.copytree(ROOT / name, sources / name)
    file = sources / "actors" / "shards" / "shard.py"
    # All replicas take the learning rate of the next step. They still agree, so no hash shows it.
    file.write_text(
        file.read_text().replace("update.clip_factor, update.step)", "update.clip_factor, update.step + 1)")
    )
    code, output = tessera(tmp_path, "quickstart", "train.steps=12", sources=sources)
    assert code == 1 and "✗ The loss" in output, output


@pytest.mark.lengthy
def test_strangers_earn_credit_and_nothing_is_left(tmp_path):
    code, output = tessera(tmp_path, "open-demo", "--minutes=25")
    assert code == 0, output
    credit = re.search("Credit in tokens.*", output)[0]
    assert all(name in credit for name in open_demo.STRANGERS)
    assert "validation loss after step" in output
    assert re.search(r"The model writes: The American people\W+\w+", output)
    assert Path(re.search(r"for transformers: (\S+)", output)[1], "model.safetensors").exists()
    scratch = Path(re.search(r"XDG_STATE_HOME=(\S+)", output)[1]).parent
    assert not scratch.exists() and not janitor.processes_in(scratch)
    assert not (tmp_path / "home").exists()
