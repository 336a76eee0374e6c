"""A stored model with a custom block resumes and is served, and its stored export is a base for LoRA."""

import json
import runpy

import pytest
import torch

import tessera
from orchestrator.artifacts.export.generation import load_pretrained
from orchestrator.inference.serving.served_config import served_config
from tessera import registry
from tests.releases.conftest import only

pytestmark = [pytest.mark.slow, only("custom_block")]


@pytest.fixture(autouse=True)
def _block(release, monkeypatch):
    monkeypatch.setattr(registry, "_parts", {})
    tessera.register("block", "shifted", runpy.run_path("stored_block.py")["Shifted"])


def test_the_checkpoint_resumes_with_the_losses_of_the_unbroken_run_also_with_zero_3(release):
    result = tessera.testing.simulate("run.yaml", {"checkpoint.resume": "checkpoints", "local.zero_stage": 3})
    assert result.losses == pytest.approx(json.loads((release / "losses.json").read_text())[3:], abs=1e-6, rel=0)


def test_the_checkpoint_is_served_with_a_cache_and_has_the_logits_of_its_export():
    ids = torch.arange(32, 48)[None]
    with registry.in_this_process():
        assert served_config("checkpoints", None, ["local.tensor_parallel=2"]).model.custom.kind(0).is_tokenwise
        torch.testing.assert_close(load_pretrained("export").module(ids), tessera.load_model("checkpoints").module(ids))


def test_lora_on_the_export_equals_the_reference_through_a_kill():
    config = ["model.pretrained=export", "model.lora_rank=2", "data.source=corpus.txt", "codec.name=dense"]
    config += ["layout.stages=2", "train.steps=4", "train.seq_len=16", "train.num_microbatches=2", "optimizer.lr=0.05"]
    result = tessera.testing.simulate(None, config, faults="kill stage-1/0 at step 2")
    assert result.losses == pytest.approx(tessera.testing.reference(None, config).losses, rel=1e-5)
    assert result.report["config"]["model"]["block"] == "shifted" and all(step.grad_norm for step in result.steps)
