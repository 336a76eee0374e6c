"""A mesh calibrates the codec of a pretrained model under faults, checks it, and calibrates new boundaries again."""

from __future__ import annotations

import pytest

from orchestrator.config.loading import load
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.run.reference.training import run_reference
from tests.sharding.pretrained.models import save_model
from tests.system.conftest import SMALL
from tests.system.runs import event_fields, good
from tests.system.test_pretrained import LORA, SIZES, write_rows

pytestmark = pytest.mark.system


def test_a_mesh_calibrates_as_the_reference_and_again_for_other_boundaries(cluster, tmp_path):
    settings = [
        f"model.pretrained={save_model(tmp_path / 'model', 'smollm2', **SIZES)}",
        f"data.source={write_rows(tmp_path / 'rows.jsonl', 'conversations')}",
        f"checkpoint.url={tmp_path / 'kept'}",
        *("data.tokenizer=bytes", "codec.name=transform", "codec.ratio=8", "layout.stages=2", *LORA),
        *("train.steps=3", "train.seq_len=64", "train.num_microbatches=4", "train.microbatch_size=2"),
        *("codec.calibration_tokens=2000", "train.validate_every=0", "train.validation_microbatches=2"),
    ]
    faults = ("layout.replicas=2", "faults=[kill stage-1/0 at step 1 backward]")
    devices = "local.overrides=[{who: stage-0/1, data_parallel: 2}]"
    code, output = cluster.run("simulate", *settings, *faults, devices, run_id="calibrated")
    assert code == 0, output
    report, config, expected = cluster.report("calibrated"), resolve_config(load(None, [*SMALL, *settings])), []
    tokens = OpenTokens(config.data, config.train)()
    run_reference(config.model, config.optimizer, config.train, tokens, expected.append, 1, 2, codec=config.codec)
    assert event_fields(report, "fault")
    assert [step["lr"] for step in report["steps"]] == [step.lr for step in expected[:-1]]
    assert [step["loss"] for step in report["steps"]] == pytest.approx([one.loss for one in expected[:-1]], rel=1e-4)
    assert report["codec_check"] == pytest.approx(
        {name: vars(expected[4].check)[name] for name in report["codec_check"]}
    )
    assert not report["validation"]
    assert "with the codec and" in output
    assert good(tmp_path / "kept")[0] == f"t0000-c{7:010}"

    moved = (f"checkpoint.resume={tmp_path / 'kept'}", "layout.layers_per_stage=[1,3]", "layout.max_model_share=1")
    code, output = cluster.run("simulate", *settings, *moved, "layout.replicas=1", "train.steps=4", run_id="moved")
    assert code == 0, output
    report = cluster.report("moved")
    assert [(step["step"], step["lr"] > 0) for step in report["steps"]] == [(n, n == 11) for n in range(7, 12)]
    assert report["codec_check"]["step"] == 11
    assert report["steps"][-1]["loss"] == pytest.approx(report["steps"][0]["loss"], rel=0.02), "the same samples"
