"""A mesh with local steps equals the reference that follows its routes, and resumes with another interval."""

from __future__ import annotations

import pytest

from orchestrator.config.loading import load
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.run.reference.local_steps import run_local_steps
from orchestrator.run.reference.routes import recorded_routes
from tests.system.conftest import SMALL

pytestmark = pytest.mark.system


def test_a_mesh_equals_the_reference_and_resumes_with_exact_averages(cluster, tmp_path):
    settings = [
        *("layout.stages=2", "layout.replicas=2", "codec.name=dense", f"checkpoint.url={tmp_path / 'kept'}"),
        *("train.steps=14", "train.validate_every=4", "averaging.interval=4", "averaging.growth=0.5"),
    ]
    code, output = cluster.run(
        "simulate", *settings, "local.overrides=[{who: stage-0/1, data_parallel: 2}]", run_id="a"
    )
    assert code == 0, output
    report, config, steps = cluster.report("a"), resolve_config(load(None, [*SMALL, *settings])), []
    rounds = recorded_routes(str(cluster.output / "a"), config)
    run_local_steps(config, rounds, OpenTokens(config.data, config.train)(), steps.append, threads=1)
    assert max(len(one.steps) for one in rounds) == 4
    assert [step["loss"] for step in report["steps"]] == pytest.approx([one.loss for one in steps[:-1]], rel=1e-5)
    held_out = {one.step: one.validation_loss for one in steps if one.validation_loss is not None}
    assert {one["step"]: one["loss"] for one in report["validation"]} == pytest.approx(held_out, rel=1e-5)

    exact = (f"checkpoint.resume={tmp_path / 'kept'}", "averaging.interval=1", "train.steps=16")
    code, output = cluster.run("simulate", *settings, *exact, run_id="b")
    assert code == 0, output
    validations = cluster.report("b")["validation"]
    assert validations[-1]["loss"] < held_out[14]
