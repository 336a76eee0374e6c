"""A model's tokenizer and chat template give the ids that transformers gives, also from beside the checkpoints."""

from __future__ import annotations

import dataclasses
import json
import shutil

import huggingface_hub
import pytest

from checkpoint.storage.store import Store
from orchestrator.artifacts.saved.loaded_tokenizer import load_tokenizer
from orchestrator.artifacts.saved.saved_tokenizer import advice, save_tokenizer
from orchestrator.config.paths import with_absolute_paths
from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.tokens.chat_template import ChatTemplate
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.model_tokenizer import read_tokenizer
from orchestrator.data.tokens.tokenised import open_tokenised
from tests.orchestrator.data.chat.models import TURNS, model_folder, reference, smollm
from tests.orchestrator.data.conftest import TEXT

QUESTION = [{"role": "user", "content": "What is  12 + 7 in Köln?"}]


def chat(source):
    return ChatTokenizer(read_tokenizer(source).parse())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bytes", "spaces", "legacy", "hub"])
def test_texts_and_prompts_have_the_ids_of_transformers(kind, config, tmp_path):
    template = "{{ bos_token }}[Q] {{ messages[0].content }}{{ eos_token }}[A]"
    source = (
        smollm()
        if kind == "hub"
        else model_folder(tmp_path / "model", template, spaces=kind != "bytes", legacy=kind == "legacy")
    )
    theirs = reference(source)
    assert chat(source).prompt(QUESTION) == theirs.apply_chat_template(QUESTION, add_generation_prompt=True).input_ids
    ids = open_tokenised(dataclasses.replace(config, tokenizer=source)).ids
    assert ids.tolist() == [*theirs(TEXT, verbose=False).input_ids, theirs.eos_token_id]


def test_templates_and_special_tokens_are_found_in_each_file_that_may_have_them(tmp_path):
    named = [{"name": "tool_use", "template": "tools"}, {"name": "default", "template": "{{ eos_token }}"}]
    source = model_folder(tmp_path, named)
    assert chat(source).template.render([]) == "</s>"
    (tmp_path / "special_tokens_map.json").write_text(json.dumps({"eos_token": {"content": "<over>"}}))
    assert chat(source).template.render([]) == "<over>"
    (tmp_path / "chat_template.jinja").write_text("own file")
    assert chat(source).template.render([]) == "own file"
    (tmp_path / "tokenizer.json").unlink()
    with pytest.raises(DataError, match=r"has no tokenizer\.json; name a model that has one"):
        chat(source)


def test_a_template_has_the_functions_of_transformers_a_fixed_date_and_a_sandbox():
    source = "{% for m in messages %}\n  {{- m | tojson }}{% break %}{% endfor %} {{ strftime_now('%d %b %Y') }}"
    assert ChatTemplate(source, {}).render([{"b": "<ü>", "a": 1}, {}]) == '{"b": "<ü>", "a": 1} 26 Jul 2024'
    for source, reason in [("{{ raise_exception('No system.') }}", "No system"), ("{{ messages.pop() }}", "unsafe")]:
        with pytest.raises(DataError, match=f"refuses the conversation .*{reason}"):
            ChatTemplate(source, {}).render(QUESTION)
    with pytest.raises(DataError, match="not valid in its line 2"):
        ChatTemplate("\n{% if %}", {})


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["bytes", "bpe", "model", "model without a template"])
def test_the_store_has_all_that_transformers_needs(kind, config, tmp_path):
    if is_model := kind.startswith("model"):
        kind = model_folder(tmp_path / "model", TURNS if kind == "model" else None, spaces=True)
    data = dataclasses.replace(config, tokenizer=kind, vocab_size=300)
    trained = open_tokenised(data).tokenizer
    store = Store.open(str(tmp_path / "store"))
    save_tokenizer(store, RunConfig(data=data))
    if is_model:
        assert advice(str(tmp_path / "store"), kind) == f"set data.tokenizer={tmp_path}/store"
        assert read_tokenizer(str(tmp_path / "store")).identity() == read_tokenizer(kind).identity()
        shutil.rmtree(kind)
    save_tokenizer(store, RunConfig(data=dataclasses.replace(config, tokenizer="bpe", vocab_size=280)))  # a later run

    loaded = load_tokenizer(store, dataclasses.replace(data, tokenizer_hash=trained.fingerprint))
    (tmp_path / "export").mkdir()
    for name, content in loaded.files().items():
        (tmp_path / "export" / name).write_text(content, encoding="utf-8")
    theirs = reference(str(tmp_path / "export"))
    assert theirs(TEXT[:200], add_special_tokens=False).input_ids == trained.encode(TEXT[:200].encode()).tolist()
    assert theirs(TEXT[:200]).input_ids == loaded.encode(TEXT[:200])
    assert theirs.apply_chat_template(QUESTION, add_generation_prompt=True).input_ids == loaded.prompt(QUESTION)
    assert (len(theirs), theirs.eos_token_id) == (trained.vocab_size, trained.separator)
    assert loaded.stop_ids == ((2, 4) if loaded.has_own_template else (trained.separator,))


def test_a_name_on_the_hub_needs_no_owner(tmp_path, monkeypatch):
    folder = model_folder(tmp_path / "cache" / "gpt2")

    def download(model, name, revision):
        if not (path := tmp_path / "cache" / model / name).exists():
            raise huggingface_hub.errors.EntryNotFoundError(name)
        return path

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", download)
    monkeypatch.chdir(tmp_path)
    named = with_absolute_paths(RunConfig(data=DataConfig(tokenizer="gpt2"))).data.tokenizer
    assert read_tokenizer(named).identity() == read_tokenizer(folder).identity()
    for mistyped in ("BPE", "byte", "tokenizer.json"):
        with pytest.raises(DataError, match="is neither 'bytes' nor 'bpe'"):
            read_tokenizer(mistyped)
