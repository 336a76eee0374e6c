"""The small twin of the open run as a Ray job, with a kill."""

from __future__ import annotations

import json
import subprocess

import pytest

from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.data.samples.source import OpenTokens
from orchestrator.installation.run_configs import RUN_CONFIGS
from orchestrator.run.local_steps_reference import run_local_steps
from orchestrator.run.resolve import resolve_config
from orchestrator.run.round_routes import recorded_routes
from tests.system.conftest import HANGS_S, ROOT, SMALL
from tests.system.test_ray_job import RAY, Head
from tests.system.test_ray_job import head as head

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("no_forks")]

TWIN = str(RUN_CONFIGS / "open_small.yaml")
EXACT = [*SMALL, "layout.stages=2", "layout.replicas=2", "codec.name=dense", "averaging.bits=32", "train.steps=24"]
"""Rounding would turn the last bits, in which a mesh and the reference differ, into whole levels."""


def test_the_twin_loses_a_home_between_two_rounds_equals_the_reference_and_is_verified(head: Head) -> None:
    output = head.folder / "reports"
    simulate = ["python", "-m", "orchestrator", "simulate", "--config", TWIN, *EXACT]
    simulate += [f"telemetry.output={output}", "run_id=twin", "ray.address=auto"]
    job = [RAY, "job", "submit", "--address", head.url, "--working-dir", ".", "--", *simulate]
    kill = "faults=[kill stage-1/1 at step 16]"
    done = subprocess.run([*job, kill], cwd=ROOT, capture_output=True, text=True, timeout=HANGS_S, check=False)
    assert not done.returncode, done.stdout + done.stderr

    report = json.loads((output / "twin" / "report.json").read_text())
    config = resolve_config(load(TWIN, EXACT))
    rounds = recorded_routes(str(output / "twin"), config)
    assert [len({route[1] for step in one.routes for route in step}) for one in rounds] == [2, 2, 1]
    steps = []
    run_local_steps(config, rounds, OpenTokens(config.data, config.train)(), steps.append, threads=1)
    assert [step["loss"] for step in report["steps"]] == pytest.approx([one.loss for one in steps[:-1]], rel=1e-5)
    assert main(["verify", str(output / "twin")]) == 0
