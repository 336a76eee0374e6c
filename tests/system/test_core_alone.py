"""Without the extensions' folders, runs still train, save, resume and export, and a Ray job survives a lost node."""

import json
import os
import shlex
import shutil
import site
import subprocess
import sysconfig
import venv
from dataclasses import dataclass
from pathlib import Path

import pytest
from safetensors import safe_open

from benchmarks.testbed.nodes import ray_nodes
from tests.shape.extensions import EXTENSIONS
from tests.shape.modules import PACKAGES
from tests.system.conftest import HANGS_S, ROOT, SMALL, committed_steps
from tests.system.node_runs import RUN, node_run
from tests.system.runs import good

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("no_forks")]

FINDS_NO_EXTENSION = f"""
import importlib.util, pathlib, orchestrator
assert pathlib.Path(orchestrator.__file__).parents[1] == pathlib.Path.cwd(), orchestrator.__file__
found = [name for name in {EXTENSIONS!r} if importlib.util.find_spec(name)]
assert not found, found
"""


@dataclass(frozen=True)
class Core:
    """A copy of the sources without the extensions, and a Python that knows no other."""

    sources: Path
    programs: Path

    def run(self, program, *arguments, code=0, environment=None):
        """Run a program in the sources, and return what it has printed."""
        command = [self.programs / program, *arguments]
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "timeout": HANGS_S}
        done = subprocess.run(command, cwd=self.sources, env=environment, check=False, **options)
        assert done.returncode == code, done.stdout
        return done.stdout


@pytest.fixture
def core(tmp_path, monkeypatch):
    sources = tmp_path / "sources"
    for package in (*PACKAGES, "cluster_configs"):
        shutil.copytree(ROOT / package, sources / package, ignore=shutil.ignore_patterns("__pycache__"))
    for extension in EXTENSIONS:
        shutil.rmtree(sources.joinpath(*extension.split(".")))

    # An editable installation would find the removed folders in its clone. It works through a .pth file, and Python
    # runs none in a folder that only another .pth file names. So this environment has the libraries, but not that.
    environment = tmp_path / "environment"
    venv.create(environment, symlinks=True)
    libraries = Path(sysconfig.get_path("purelib", "venv", {"base": str(environment)}))
    (libraries / "libraries.pth").write_text("\n".join(site.getsitepackages()))
    programs = environment / "bin"
    (programs / "ray").write_text(f"#!{programs / 'python'}\nfrom ray.scripts.scripts import main\nmain()\n")
    (programs / "ray").chmod(0o700)
    monkeypatch.setenv("PATH", str(programs), prepend=os.pathsep)
    monkeypatch.delenv("PYTHONPATH")
    return Core(sources, programs)


def journey(command, folder):
    """Return Python's arguments for the proof that no extension is there, and for three commands."""
    store = folder / "model"
    settings = [*SMALL, "layout.stages=2", "layout.replicas=1", f"telemetry.output={folder}", f"checkpoint.url={store}"]
    return [
        ["-c", FINDS_NO_EXTENSION],
        ["-m", "orchestrator", command, *settings, "run_id=first", "train.steps=3"],
        ["-m", "orchestrator", command, *settings, "run_id=second", "train.steps=5", f"checkpoint.resume={store}"],
        ["-m", "orchestrator", "export", str(store), str(folder / "exported")],
    ]


def check_journey(folder):
    def trained(run_id):
        return [record["step"] for record in committed_steps(folder, run_id) if record["loss"] is not None]

    assert (trained("first"), trained("second")) == ([0, 1, 2], [3, 4])
    assert len(good(folder / "model")) >= 1
    assert json.loads((folder / "exported" / "config.json").read_text())["num_hidden_layers"] == 4
    with safe_open(folder / "exported" / "model.safetensors", "pt") as weights:
        assert weights.get_tensor("model.layers.3.mlp.down_proj.weight").isfinite().all()


def test_a_simulation_trains_saves_resumes_and_exports(core, tmp_path):
    for arguments in journey("simulate", tmp_path):
        core.run("python", *arguments)
    check_journey(tmp_path)


@pytest.fixture
def job_cluster(core, tmp_path):
    """A head with a job server. Its nodes have the core's sources, and the test bed that starts them."""
    testbed = tmp_path / "testbed"
    testbed.mkdir()
    (testbed / "benchmarks").symlink_to(ROOT / "benchmarks")
    variables = {"PYTHONPATH": f"{core.sources}{os.pathsep}{testbed}"}
    python = str(core.programs / "python")
    with ray_nodes(tmp_path / "cluster", dashboard=True, variables=variables, python=python) as started:
        yield started


def test_a_ray_job_trains_saves_resumes_exports_and_loses_a_node(core, job_cluster, tmp_path):
    nodes = [job_cluster.add(), job_cluster.add()]
    script = "".join(f"{shlex.join(['python', *arguments])}\n" for arguments in journey("train", tmp_path))
    (core.sources / "journey.sh").write_text(script)
    submit = ["job", "submit", "--address", job_cluster.url, "--working-dir", ".", "--", "sh", "-e", "journey.sh"]
    core.run("ray", *submit, environment=job_cluster.environment)
    check_journey(tmp_path)

    # A node has one CPU, so each of the two gets one replica.
    with node_run(job_cluster, tmp_path / "out", "layout.stages=1", "layout.replicas=2", project=core.sources) as run:
        replicas = run.trains_with(2)
        nodes[0].kill()
        assert run.trains_with(1) < replicas
        stop = ["-m", "orchestrator", "stop", RUN, "--address", job_cluster.address]
        core.run("python", *stop, environment=job_cluster.environment)
        assert run.process.wait(HANGS_S) == 0
        assert not run.events("RunRestarted")
    report = json.loads((run.output / RUN / "report.json").read_text())
    assert [step["step"] for step in report["steps"]] == list(range(len(report["steps"])))
    assert report["totals"]["steps_lost"] == 0


@pytest.mark.parametrize("setting", ["serve.while_training=true", "public.page=page", "mesh.rendezvous=addresses"])
def test_a_setting_of_an_absent_extension_is_refused_in_one_sentence(core, setting):
    printed = core.run("python", "-m", "orchestrator", "simulate", setting, code=2)
    assert f"{setting.partition('=')[0]} needs an extension" in printed and "Traceback" not in printed


def test_a_call_of_an_absent_extension_raises_a_config_error(core):
    printed = core.run("python", "-c", "import tessera; tessera.plan()", code=1)
    assert "ConfigError: tessera.plan needs an extension" in printed.splitlines()[-1]
