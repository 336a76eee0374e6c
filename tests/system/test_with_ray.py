"""The README's job, on the private cluster of `scripts/with-ray`."""

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs.pages import ROOT, blocks
from tests.system.conftest import HANGS_S

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("no_forks")]


@pytest.mark.large
def test_the_readmes_job_trains_and_leaves_its_report_at_home(tmp_path):
    commands = [command for block in blocks(ROOT / "README.md") for command in block.commands]
    (line,) = (command for command in commands if command.startswith("scripts/with-ray"))
    variables = {"HOME": str(tmp_path), "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])}
    command = [sys.executable, "-m", "orchestrator.demos.with_ray", *shlex.split(line)[1:], "train.steps=2"]
    subprocess.run(command, cwd=ROOT, env=os.environ | variables, check=True, timeout=HANGS_S)
    (report,) = (tmp_path / "tessera").glob("*/report.json")
    assert json.loads(report.read_text())["totals"]["outcome"] == "finished"
