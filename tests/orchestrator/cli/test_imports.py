"""A command does not load what it does not use."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

PROGRAM = """
import sys
from orchestrator.cli.main import main
codes = [main(line.split()) for line in sys.argv[1:]]
print(set(codes), *sys.modules)
"""


@pytest.mark.slow
def test_a_machine_in_no_club_loads_neither_clubs_nor_public_pages(tmp_path):
    lines = ["verify none", "shares none", "export none model", "eval none", "stop none", "revoke none Ada"]
    lines += ["set none optimizer.lr=0.1", "ticket none"]
    variables = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    variables |= {"XDG_STATE_HOME": str(tmp_path), "PYTHONPATH": os.pathsep.join(sys.path)}
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *lines], cwd=tmp_path, env=variables, capture_output=True, text=True, check=True
    )
    codes, *modules = done.stdout.splitlines()[-1].split()
    assert codes == "{2}"
    assert not {"orchestrator.club.folder.club_folder", "orchestrator.open_run.public_page.check", "torch"} & {*modules}
