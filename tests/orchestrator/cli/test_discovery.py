"""Declaring the commands loads nothing heavy, and needs no extension."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from orchestrator.cli.overview import subcommands
from orchestrator.cli.parser import argument_parser
from tests.shape.extensions import EXTENSIONS

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]


def tessera(*arguments, cwd=ROOT, flags=(), **variables):
    command = [sys.executable, *flags, "-m", "orchestrator", *arguments]
    return subprocess.run(command, cwd=cwd, env=os.environ | variables, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("line", ["--help", "generate --help", "trian", "train --confi"])
def test_help_and_typos_load_nothing_heavy(line):
    done = tessera(*line.split(), flags=("-v",))
    imported = {line.split("'")[1] for line in done.stderr.splitlines() if line.startswith("import '")}
    assert "orchestrator.inference.commands.generate" in imported and "usage: tessera" in done.stdout + done.stderr
    assert not imported & {"numpy", "ray", "torch", "orchestrator.config.run_config"}


def test_the_cores_commands_work_without_the_extensions_folders(tmp_path):
    folders = [name.removeprefix("orchestrator.") for name in EXTENSIONS if name.startswith("orchestrator.")]

    def left_out(folder, names):
        return folders if Path(folder) == ROOT / "orchestrator" else []

    shutil.copytree(ROOT / "orchestrator", tmp_path / "orchestrator", ignore=left_out)
    for package in ("tessera", "actors", "sharding", "checkpoint", "cluster_configs"):
        shutil.copytree(ROOT / package, tmp_path / package)

    def core(*arguments):
        return tessera(*arguments, cwd=tmp_path, XDG_STATE_HOME=str(tmp_path / "state"), PYTHONPATH=str(tmp_path))

    overview = core("--help").stdout
    listed = {name for name in subcommands(argument_parser()) if f"\n    {name} " in overview}
    assert {"train", "simulate", "status", "stop", "export"} <= listed
    assert not {"host", "open-demo", "generate", "plan"} & listed
    assert "steps: 3\n" in core("simulate", "train.steps=3", "--dry-run").stdout
    for line in ("status absent", "stop absent", "export absent model"):
        done = core(*line.split())
        assert done.returncode == 2 and done.stderr.startswith("tessera: ") and "absent" in done.stderr, done.stderr


def test_the_commands_that_connect_to_a_run_do_not_import_ray_first():
    """Ray reads its token when it is imported, and a command knows the token only once it has found the run."""
    modules = [
        *(f"run.operate.{name}" for name in ("status", "stop", "set_settings", "ticket", "owner", "remove_voters")),
        *(f"club.operate.{name}" for name in ("hooks", "host_stop", "set_settings", "host_tickets", "version_choice")),
        *(f"inference.terminal.{name}" for name in ("chat", "generate_run", "keys")),
        "open_run.operate.hooks",
        "planning.operate.hooks",
    ]
    imports = "".join(f"import orchestrator.{name}; assert 'ray' not in sys.modules, '{name}'\n" for name in modules)
    subprocess.run([sys.executable, "-c", f"import sys\n{imports}"], cwd=ROOT, check=True)
