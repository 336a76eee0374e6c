"""Adapters that peft has written are continued, and what an export says about loading it works."""

from __future__ import annotations

import json
import re
from pathlib import Path

import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from benchmarks.families import plain
from benchmarks.families.chain import Chain
from benchmarks.families.equality import IDS, LORA, STEPS, config_for, relative_error
from orchestrator.artifacts.export.generation import load_model, load_pretrained
from orchestrator.cli.main import main
from orchestrator.inference.serving.served_config import served_config
from tests.integration import tuning
from tests.orchestrator.data.chat.models import model_folder
from tests.sharding.generic.models import write_model
from tests.sharding.support.engines import one_rank as one_rank

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_rank"), pytest.mark.filterwarnings("ignore::UserWarning")]
HYBRID = {"layer_types": ["linear_attention", "full_attention", "linear_attention"]}


def write_adapter(model, **settings):
    torch.manual_seed(0)
    settings = {"r": 2, "target_modules": ["q_proj", "up_proj"], "init_lora_weights": False} | settings
    adapted = peft.get_peft_model(model, peft.LoraConfig(**settings)).eval()
    adapted.save_pretrained("ad", save_embedding_layers=False)
    return adapted


def llama():
    tuning.write_base()
    return transformers.AutoModelForCausalLM.from_pretrained(Path("base").absolute())


@pytest.mark.parametrize("family", ["llama", "phi3", "qwen3_5", "mistral3"])
def test_every_line_that_loads_an_export_gives_the_trained_model(family, capsys, monkeypatch):
    source = write_model(family, **(HYBRID if family == "qwen3_5" else {}))
    own = ["model.implementation=auto"] * (family == "llama") + ["model.trained_tokens=[5]"] * (family == "qwen3_5")
    chain = Chain(config_for(source, *LORA, *own, "optimizer.lr=0.05", "optimizer.warmup_steps=0"))
    chain.step(STEPS[0])
    wanted = load_model(chain.saved(kept := Path("kept").absolute())).module(IDS)
    assert relative_error(wanted, plain.logits_of(plain.whole_model(source), IDS)) > 0.01
    for name, more in (("merged", []), ("adapter", ["--adapter"])):
        folder = kept.with_name(name)
        assert main(["export", str(kept), str(folder), *more]) == 0
        (line,) = re.findall("Load it with (.*)", capsys.readouterr().out)
        monkeypatch.chdir(folder)
        (card,) = re.findall("(?s)```python\n(.*)```", Path("README.md").read_text())
        exec(card.replace("=50", "=1"), made := {})
        for model in (eval(line, {"peft": peft, "transformers": transformers}), made["model"]):
            assert relative_error(wanted, plain.logits_of(model, IDS)) < 1e-4


@pytest.mark.parametrize("names", ["model.layers", "model.language_model.layers", "language_model.model.layers"])
def test_an_adapter_is_read_with_each_set_of_names_that_its_model_has(names):
    source = write_model("qwen3_5", **HYBRID)
    model_folder(source)
    adapted = write_adapter(transformers.AutoModelForCausalLM.from_pretrained(source))
    tensors = {
        key.replace("model.layers", names): one for key, one in load_file("ad/adapter_model.safetensors").items()
    }
    untrained = {
        f"base_model.model.model.visual.blocks.0.attn.qkv.lora_{one}.weight": torch.zeros(2, 2) for one in "AB"
    }
    save_file(tensors | untrained, "ad/adapter_model.safetensors")
    assert relative_error(load_pretrained("ad").module(IDS), plain.logits_of(adapted, IDS)) < 1e-4


def test_a_run_that_has_continued_an_adapter_needs_it_no_more(capsys):
    write_adapter(llama())
    rows = (json.dumps({"prompt": "Hi", "completion": str(number)}) for number in range(20))
    Path("rows.jsonl").write_text("\n".join(rows))
    tuning.trained(tuning.resolved("model.pretrained=ad", "checkpoint.url=kept"))
    Path("ad").rename("gone")
    assert main(["export", "kept", "merged"]) == main(["generate", "kept", "--prompt", "Hi", "--max-tokens", "2"]) == 0
    losses = []
    for source in ("kept", "merged"):
        capsys.readouterr()
        assert main(["eval", source, "--file", "rows.jsonl", "--json"]) == 0
        losses.append(json.loads(capsys.readouterr().out)[0]["value"])
    assert losses[0] == pytest.approx(losses[1], abs=1e-4)


@pytest.mark.parametrize(
    "changes",
    [{"init_lora_weights": "astra"}, {"init_lora_weights": "OLoRA"}, {"init_lora_weights": "new"}, {"use_new": True}],
)
def test_only_starts_and_variants_that_are_known_to_be_safe_are_accepted(changes):
    write_adapter(llama())
    path = Path("ad/adapter_config.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))
    with pytest.raises(ValueError, match=f"cannot be continued: it uses {next(iter(changes))}"):
        load_pretrained("ad")


def test_an_adapter_of_the_head_is_refused_without_naming_a_setting():
    write_adapter(llama(), target_modules=["q_proj", "lm_head"])
    with pytest.raises(ValueError, match="it adapts lm_head") as refused:
        load_pretrained("ad")
    assert "lora_targets" not in str(refused.value)


def test_the_advice_for_a_base_that_has_moved_can_be_followed(capsys):
    adapted = write_adapter(llama())
    Path("base").rename("moved")
    Path("text.txt").write_text("What is the capital of France?")
    for command in (["generate", "ad", "--prompt", "Hi", "--max-tokens", "2"], ["eval", "ad", "--file", "text.txt"]):
        assert main(command) == 2 and "--base" in capsys.readouterr().err
        assert main([*command, "--base", "moved"]) == 0
    assert relative_error(load_pretrained("ad", base="moved").module(IDS), plain.logits_of(adapted, IDS)) < 1e-4
    assert served_config("ad", overrides=["layout.stages=1", "layout.max_model_share=1"], base="moved").model.adapter


def test_an_export_says_that_it_is_not_the_quantised_model(capsys):
    Chain(config_for(write_model("llama"), *LORA, "model.frozen=int8")).saved(Path("kept").absolute())
    assert main(["export", "kept", "merged"]) == 0
    assert "trained on weights in int8" in capsys.readouterr().out
