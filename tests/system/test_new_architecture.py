"""A mixture of experts trains from its config in real processes, as a plain loop over transformers' model does."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.api.new_models import RUN, plain_run, write_files
from tests.sharding.support.engines import one_rank  # noqa: F401 (a fixture)
from tests.system.conftest import HANGS_S

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("one_rank")]
QUIET = ["telemetry.wandb=disabled", "telemetry.progress=lines", "layout.replicas=1", "layout.max_model_share=1"]
MIDDLE = 10


def test_zero_3_on_two_ranks_and_a_resume_on_another_layout_equal_the_plain_loop(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_files("qwen3_moe")
    plain = plain_run()

    def losses(run_id, *settings):
        report = cluster.bench.run("simulate", [*settings, f"checkpoint.url={run_id}"], run_id, HANGS_S)
        assert report["totals"]["outcome"] == "finished"
        assert plain.loss_of_export(run_id) == pytest.approx(report["totals"]["final_validation_loss"], abs=1e-5)
        return [step["loss"] for step in report["steps"]]

    sharded = ["layout.stages=1", "local.data_parallel=2", "local.zero_stage=3", "local.activation_checkpointing=true"]
    saving = [f"checkpoint.interval={MIDDLE}", "checkpoint.keep_last=9"]
    assert losses("sharded", *RUN, *QUIET, *sharded, *saving) == pytest.approx(plain.losses, abs=1e-5)
    Path("config.json").unlink()
    resuming = ["checkpoint.resume=sharded", f"checkpoint.resume_commit={MIDDLE}"]
    other = ["layout.stages=2", "local.data_parallel=1", "local.zero_stage=1"]
    assert losses("recut", *QUIET, *resuming, *other) == pytest.approx(plain.losses[MIDDLE:], abs=1e-5)
