"""A mixture of experts goes through tensor, expert and context parallelism in one run, and learns as a plain loop."""

from __future__ import annotations

import pytest

from benchmarks.testbed.verify import find_problems
from tests.api.new_models import MICROBATCHES, RUN, STEPS, plain_run, write_files
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)
from tests.system.conftest import HANGS_S

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("one_rank")]
QUIET = ["telemetry.wandb=disabled", "telemetry.progress=lines", "layout.max_model_share=1", "emulate.tokens_per_s=100"]
LOST_AT = 6
RESUMED_AT = 12
UNLIKE = "local.overrides=[{who: stage-0/0, tensor_parallel: 2}, {who: stage-0/1, expert_parallel: 2}]"


def test_replicas_with_two_splits_lose_one_and_resume_on_a_third_as_the_plain_loop(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_files("qwen3_moe", num_experts=7, num_local_experts=7)
    plain = plain_run()

    def run(run_id, *settings):
        report = cluster.bench.run("simulate", [*settings, *QUIET, f"checkpoint.url={run_id}"], run_id, HANGS_S)
        assert report["totals"]["outcome"] == "finished", report["totals"]["failure"]
        assert plain.loss_of_export(run_id) == pytest.approx(report["totals"]["final_validation_loss"], abs=1e-5)
        return report

    for_good = f"faults=[kill stage-0/0 {10 * HANGS_S:.0f}s at step {LOST_AT} backward]"
    first = run("unlike", *RUN, "layout.stages=2", UNLIKE, for_good, f"train.steps={RESUMED_AT}")
    assert find_problems(first, first, RESUMED_AT, MICROBATCHES) == [], "replicas have the same bits"
    # A run begins once each stage has a replica, so the other one may take part only from a later step on.
    replicas = [{name for name, stage in step["stages"].items() if stage == 0} for step in first["steps"]]
    (lost,) = set().union(*replicas) - replicas[-1]
    assert any(lost in names and len(names) > 1 for names in replicas)

    third = ["local.overrides=[]", "local.context_parallel=2", "layout.replicas=1", "faults=[]"]
    second = run("resumed", "checkpoint.resume=unlike", *third, f"train.steps={STEPS}")
    losses = [step["loss"] for step in (*first["steps"], *second["steps"])]
    assert losses == pytest.approx(plain.losses, abs=1e-5)
    assert cluster.bench.count_orphans() == 0
