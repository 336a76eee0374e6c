"""What becomes of a model whose frozen weights have 4 bits: its exports, `generate` and serving."""

from __future__ import annotations

import shutil
from dataclasses import replace
from pathlib import Path

import peft
import pytest
import torch

from orchestrator.artifacts.export.generation import load_model, load_pretrained
from orchestrator.cli.main import main
from orchestrator.inference.serving.served_config import served_config
from sharding.model.sampling import GREEDY
from tests.orchestrator.artifacts.export.runs import IDS, SMALL, base_model, loaded, train
from tests.sharding.generation.pipeline import answers, serving_engines
from tests.sharding.pretrained.models import their_model

pytestmark = pytest.mark.slow
NF4, LORA = {"bnb_4bit_quant_type": "nf4"}, ("model.lora_rank=2", "model.lora_targets=all-linear")


def test_the_adapter_fits_the_quantised_model_and_is_merged_into_the_original_one():
    run = train(f"model.pretrained={base_model('llama 3', dtype=torch.bfloat16)}", "model.frozen=nf4", *LORA)
    assert torch.equal(load_model("kept").module(IDS), run.logits())
    assert (
        main(["export", "kept", "adapter", "--adapter"]) == main(["export", "kept", "merged", "--dtype=original"]) == 0
    )
    quantised = peft.PeftModel.from_pretrained(their_model("base", NF4), "adapter").train()
    assert (quantised(IDS).logits - run.logits()).abs().max() < 1e-4
    expected = peft.PeftModel.from_pretrained(their_model("base"), "adapter").merge_and_unload().bfloat16()
    torch.testing.assert_close(loaded("merged").state_dict(), expected.state_dict())


def test_a_model_that_is_published_in_4_bits_is_merged_into_its_widened_weights():
    their_model(base_model("smollm2"), NF4).save_pretrained("published")
    for path in Path("base").glob("tokenizer*"):
        shutil.copy(path, "published")
    run = train("model.pretrained=published", *LORA)
    assert main(["export", "kept", "merged"]) == 0
    assert (loaded("merged")(IDS).logits - run.logits()).abs().max() < 1e-4


@pytest.mark.parametrize("frozen", ["int8", "int6", "nf4"])
def test_a_pretrained_model_is_served_quantised_as_generate_writes_it(frozen):
    model = served_config(base_model("qwen2.5"), None, [f"model.frozen={frozen}", "layout.stages=2"]).model
    alone, prompt = replace(load_pretrained("base", frozen=frozen), end_ids=()), IDS[0].tolist()
    assert answers(serving_engines(model, 2), [prompt], 8) == [list(alone.tokens(prompt, 8, GREEDY))]
    assert not torch.equal(alone.module(IDS), load_pretrained("base").module(IDS))


def test_generate_quantises_trained_weights_without_writing_them_to_the_cache(monkeypatch):
    monkeypatch.setattr("sharding.pretrained.quantized_cache.cache_folder", pytest.fail)
    expected = train(*SMALL).logits()
    assert 0 < (load_model("kept", frozen="int8").module(IDS) - expected).abs().max() < 0.1
