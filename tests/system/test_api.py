"""The API inside a user's own Ray driver. test_installed.py runs the examples."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.system.conftest import HANGS_S, ROOT

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("no_forks")]


def test_a_ray_driver_trains_its_own_block_twice_with_ctrl_c_between_and_keeps_its_cluster(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.system.own_ray_driver"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_AUTH")}
    environment |= {"PYTHONPATH": str(ROOT), "XDG_STATE_HOME": str(tmp_path / "state")}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=HANGS_S)
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr
