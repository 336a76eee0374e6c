"""The files beside a tokenizer.json, and files that are named by mistake in the place of one."""

from __future__ import annotations

import json
import tracemalloc
from pathlib import Path

import pytest

from orchestrator.config.loading import load
from orchestrator.config.scenarios.trace import read_trace
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.model_tokenizer import read_tokenizer, with_template
from orchestrator.data.tokens.tokenizer import fingerprint_of
from orchestrator.inference.gateway.keys import KeyFile
from tests.orchestrator.data.chat.models import TURNS, model_folder, reference

TEXT = "What <new> is <more> Paris"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("added_tokens.json", {"<more>": 1001, "<new>": 1000}),
        ("special_tokens_map.json", {"additional_special_tokens": ["<new>", "<more>"]}),
        ("special_tokens_map.json", {"pad_token": {"content": "<new>"}, "eos_token": "<more>"}),
        ("tokenizer_config.json", {"pad_token": "<new>", "extra_special_tokens": {"image_token": "<more>"}}),
    ],
)
def test_a_token_that_only_a_side_file_names_has_the_id_that_transformers_gives_it(tmp_path, name, content):
    source = model_folder(tmp_path, **(content if name == "tokenizer_config.json" else {}))
    if name != "tokenizer_config.json":
        (tmp_path / name).write_text(json.dumps(content))
    files = read_tokenizer(source)
    ids = ChatTokenizer(files.parse()).encode(TEXT)
    assert ids == reference(source).encode(TEXT, add_special_tokens=False)
    assert {files.parse().vocab_size - 1, files.parse().vocab_size - 2} <= set(ids)
    plain = (tmp_path / "tokenizer.json").read_text()
    assert files.as_run_has_it(fingerprint_of(plain)).definition == plain, "a run that has begun keeps its ids"


@pytest.mark.slow
@pytest.mark.parametrize("is_in_files", [False, True])
def test_all_templates_of_a_model_are_written_again(tmp_path, is_in_files):
    named = {"default": TURNS, "tool_use": f"tools {TURNS}", "rag": f"documents {TURNS}"}
    source = model_folder(tmp_path / "model", [{"name": name, "template": one} for name, one in named.items()])
    if is_in_files:
        reference(source).save_pretrained(source := str(tmp_path / "saved"))
    for name, content in ChatTokenizer(read_tokenizer(source).parse()).files().items():
        (tmp_path / name).write_text(content)
    assert reference(str(tmp_path)).chat_template == named
    assert with_template(read_tokenizer(source), "rag").settings["chat_template"] == named["rag"]


def in_a_folder(name):
    def read(path):
        source = model_folder(path.parent / "model")
        path.rename(Path(source, name))
        read_tokenizer(source)

    return read


READERS = {
    "tokenizer": lambda path: read_tokenizer(str(path)),
    "template": lambda path: with_template(read_tokenizer(model_folder(path.parent / "model")), str(path)),
    **{name: in_a_folder(name) for name in ("tokenizer.json", "tokenizer_config.json", "chat_template.jinja")},
    "deepspeed": lambda path: load(None, [f"local.deepspeed={path}"]),
    "keys": lambda path: KeyFile(str(path)).read(),
    "trace": read_trace,
}


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize(
    ("beginning", "said"),
    [(b"GGUF\x03", "GGUF"), (b'\x10\x01\0\0\0\0\0\0{"a"', "safetensors"), (b"{", r"larger than \d+ MiB")],
)
def test_a_large_file_in_the_place_of_a_small_one_is_refused_unread(tmp_path, reader, beginning, said):
    with (path := tmp_path / "given.json").open("wb") as file:
        file.write(beginning)
        file.truncate(3 << 30)  # it takes no room
    tracemalloc.start()
    try:
        with pytest.raises(ValueError, match=said):
            READERS[reader](path)
        assert tracemalloc.get_traced_memory()[1] < 64 << 20
    finally:
        tracemalloc.stop()
