"""The wheel has all that the `tessera` command needs, and works beside a user's packages of the same names."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest

from orchestrator.installation.import_path import PACKAGES
from tests.system.conftest import ROOT, SMALL

SOURCES = ("pyproject.toml", "README.md", "LICENSE", "cluster_configs", "benchmarks", *PACKAGES)
BUILD = "import sys; from setuptools import build_meta; build_meta.build_wheel(sys.argv[1])"

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("no_forks")]


def run(*command: str | Path, cwd: Path) -> None:
    """Run a command without this environment's PYTHONPATH."""
    env = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(command, cwd=cwd, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def install_wheel(folder: Path) -> Path:
    """Build the wheel and install it into an environment that finds all other packages in the tests' one.

    Return the folder of its commands. The sources are not found there: Python reads the links of editable installations
    only in the environment's own `site-packages`.
    """
    sources, environment = folder / "sources", folder / "environment"
    sources.mkdir()
    for name in SOURCES:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, sources / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copyfile(ROOT / name, sources / name)
    run(sys.executable, "-c", BUILD, folder, cwd=sources)
    venv.create(environment)
    packages = next(environment.glob("lib/python*/site-packages"))
    (packages / "tests.pth").write_text(sysconfig.get_path("purelib"))
    pip = (sys.executable, "-m", "pip", "--disable-pip-version-check", "--python", environment / "bin" / "python")
    options = ("--no-deps", "--no-index", "--no-compile", "--ignore-installed")
    run(*pip, "install", *options, next(folder.glob("*.whl")), cwd=folder)
    return environment / "bin"


def test_an_installed_wheel_trains_in_a_folder_that_has_a_package_called_actors(tmp_path: Path) -> None:
    tessera = install_wheel(tmp_path) / "tessera"
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        assert not [name for name in wheel.namelist() if "bench" in name or "testbed" in name]
    folder = tmp_path / "my project"
    (folder / "actors").mkdir(parents=True)
    (folder / "actors" / "__init__.py").write_text("raise RuntimeError('this is a package of the user')\n")
    run(tessera, "init", "runs", cwd=folder)
    small = [*SMALL, "layout.stages=2", "layout.replicas=1", "train.steps=2", "run_id=installed"]
    run(tessera, "simulate", "--config", "runs/quickstart.yaml", *small, cwd=folder)
    report = json.loads((folder / "outputs" / "installed" / "report.json").read_text())
    assert report["totals"]["outcome"] == "finished"
