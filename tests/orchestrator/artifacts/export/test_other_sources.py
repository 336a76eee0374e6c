"""Models that are named by a page of the Hub or are in GGUF, and what exports and adapters have beside weights."""

from __future__ import annotations

import json
from pathlib import Path

import peft
import pytest
import transformers

from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from sharding.pretrained.hub import hub_name_in
from tests.orchestrator.artifacts.export.runs import TEMPLATE, base_model, loaded, train

PAGE = "https://huggingface.co/nobody/nothing"


@pytest.mark.parametrize("page", [PAGE, f"{PAGE}/tree/main?library=x", "hf.co/nobody/nothing/"])
def test_the_page_of_a_model_gives_its_name(page):
    assert hub_name_in(page) == "nobody/nothing" and hub_name_in("https://example.org/nobody/nothing") == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["generate", PAGE, "--prompt", "Hi"], "HF_HUB_OFFLINE"),
        (["serve", PAGE], "HF_HUB_OFFLINE"),
        (["generate", f"{PAGE}/blob/main/config.json"], "Name the model, nobody/nothing"),
        (["export", PAGE, "out"], "no folder of checkpoints"),
        (["plan", f"model.pretrained={PAGE}"], "nobody/nothing"),
    ],
)
def test_a_page_of_the_hub_is_never_opened_as_a_store(arguments, said, monkeypatch, capsys):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    monkeypatch.setattr(Store, "open", lambda url, *more: pytest.fail(f"{url} is opened"))
    assert main(arguments) == 2 and said in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("name", ["model.gguf", "sha256-1f2e"])
@pytest.mark.parametrize("is_file", [False, True])
def test_gguf_is_named_with_and_without_its_ending(name, is_file, capsys):
    Path("got").mkdir()
    Path("got", name).write_bytes(b"GGUF\x03\0\0\0" + bytes(99))
    source = f"got/{name}" if is_file else "got"
    for arguments in (["generate", source], ["chat", source], ["plan", f"model.pretrained=./{source}"]):
        assert main(arguments) == 2 and "format GGUF" in capsys.readouterr().err


@pytest.mark.slow
def test_an_export_keeps_all_templates_of_a_list():
    base_model("smollm2")
    named = {name: TEMPLATE + name for name in ("default", "tool_use", "rag")}
    listed = [{"name": name, "template": one} for name, one in named.items()]
    Path("base/tokenizer_config.json").write_text(json.dumps({"eos_token": "<|endoftext|>", "chat_template": listed}))
    train("model.pretrained=base")
    assert main(["export", "kept", "out"]) == 0
    assert transformers.AutoTokenizer.from_pretrained("out").chat_template == named


@pytest.mark.slow
def test_an_adapter_of_only_the_embedding_is_refused_as_that():
    tuned = peft.get_peft_model(loaded(base_model("llama 3")), peft.LoraConfig(target_modules=["embed_tokens"]))
    tuned.save_pretrained("adapter", save_embedding_layers=False)
    with pytest.raises(ConfigError, match="adapts only the embedding"):
        load(None, ["model.pretrained=base", "model.adapter=adapter"])


@pytest.mark.slow
def test_an_export_has_a_modelfile_for_ollama_and_leaves_the_users_own_alone():
    train(f"model.pretrained={base_model('smollm2')}")
    assert main(["export", "kept", "out"]) == 0
    written = Path("out/Modelfile").read_text()
    assert '{{ "<|endoftext|>assistant: " }}' in written and written.endswith('PARAMETER stop "<|endoftext|>"\n')
    assert json.loads(Path("out/tokenizer_config.json").read_text())["add_bos_token"] is False
    Path("out/Modelfile").write_text("FROM .\n")
    assert main(["export", "kept", "out", "--overwrite"]) == 0 and Path("out/Modelfile").read_text() == "FROM .\n"
