"""What a model's folder has is carried into the export, continued, or named for what it is."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import peft
import pytest
import torch

from orchestrator.artifacts.export.generation import load_pretrained
from orchestrator.cli.main import main
from orchestrator.config.loading import as_yaml, load
from orchestrator.run.participants.run_settings import shared_settings
from orchestrator.run.preparation.pretrained_start import pinned
from tests.orchestrator.artifacts.export.runs import IDS, base_model, loaded, train

pytestmark = pytest.mark.slow


def test_an_export_keeps_what_training_has_not_changed_and_names_the_rest(capsys):
    base = Path(base_model("llama 2"))
    for name in ("tokenizer.model", "LICENCE.md", "notes.pdf"):
        (base / name).write_text(name)
    (base / "generation_config.json").write_text('{"repetition_penalty": 1.1}')
    train("model.pretrained=base", "model.lora_rank=2")
    assert main(["export", "kept", "out"]) == 0
    assert "it leaves out notes.pdf." in capsys.readouterr().out
    assert [Path("out", name).read_text() for name in ("tokenizer.model", "LICENCE.md")] == [
        "tokenizer.model",
        "LICENCE.md",
    ]
    assert loaded("out").generation_config.repetition_penalty == 1.1
    assert json.loads(Path("out/config.json").read_text())["transformers_version"]


def save_adapter(folder, **settings):
    """Return the logits of a random adapter by peft."""
    config = peft.LoraConfig(
        r=3, lora_alpha=5, target_modules=["k_proj", "up_proj"], init_lora_weights=False, **settings
    )
    model = peft.get_peft_model(loaded(base_model("llama 3")), config)
    model.save_pretrained(folder)
    return model(IDS).logits.detach()


@pytest.mark.parametrize(
    ("folder", "settings"), [("base", {}), ("adapter", {"use_rslora": True, "layers_to_transform": [1]})]
)
def test_an_adapter_is_continued(folder, settings):
    theirs = save_adapter(folder, **settings)
    if folder == "adapter":
        shutil.copy("base/config.json", folder)
    run = train(f"model.pretrained={folder}", "model.lora_rank=16", steps=0)
    torch.testing.assert_close(run.logits(), theirs, atol=1e-4, rtol=0)
    torch.testing.assert_close(load_pretrained(folder).module(IDS), theirs, atol=1e-4, rtol=0)
    with pytest.raises(ValueError, match=r"name it in model\.adapter"):
        pinned(load(stored=[shared_settings(as_yaml(run.config))]))


@pytest.mark.parametrize("how", ["model.frozen=int8", "model.implementation=auto", "model.implementation=transformers"])
def test_an_exported_adapter_is_continued_with_its_trained_rows(how):
    first = train(
        f"model.pretrained={base_model('smollm2')}",
        "model.lora_rank=2",
        f"model.trained_tokens=[{int(IDS[0, 3])}]",
        how,
    )
    assert main(["export", "kept", "adapter", "--adapter"]) == 0
    assert torch.equal(train("model.pretrained=adapter", how, steps=0, url="again").logits(), first.logits())


def test_an_adapter_of_another_kind_is_named():
    save_adapter("adapter", use_dora=True)
    with pytest.raises(ValueError, match="it uses use_dora"):
        train("model.pretrained=adapter")


def test_anything_else_is_named_for_what_it_is():
    base_model("llama 3", "models--a--b/snapshots/1", shard_size="20KB")
    Path("models--a--b/snapshots/1/model.safetensors.index.json").unlink()
    Path("f").mkdir()
    Path("f/x.gguf").write_bytes(b"GGUF")
    for source, sentence in (
        ("f/x.gguf", "is a file, a model in llama.cpp's format GGUF"),
        ("f", "It has x.gguf"),
        ("models--a--b", "Name that one: models--a--b/snapshots/1"),
        ("models--a--b/snapshots/1", "shards of weights without model.safetensors.index.json"),
    ):
        with pytest.raises(ValueError, match=sentence):
            train(f"model.pretrained={source}")
