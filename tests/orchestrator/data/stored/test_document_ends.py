"""Token ids whose documents end in another token than the tokenizer's end of a text."""

from __future__ import annotations

import io
import json
from pathlib import Path

import numpy as np
import pytest
import tokenizers

from orchestrator.artifacts.export.export import export_model
from orchestrator.artifacts.export.saved_model import open_saved_model
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.tickets.invitations import write_invitation
from tests.orchestrator.artifacts.export.runs import SMALL, train
from tests.orchestrator.data.stored.corpora import configured, write
from tests.orchestrator.data.stored.test_given_ids import put
from tests.orchestrator.data.stored.test_token_files import megatron
from tests.orchestrator.run.checkpoints import test_changed_settings as runs

INSTRUCT = "data.tokenizer=instruct"
MASKS = "model.mask_documents=true"
LAYOUTS = ["Megatron", "nanoGPT", "shards"]
TEXTS = [np.random.default_rng(seed).integers(3, 300, 20 + seed) for seed in range(60)]


@pytest.fixture(autouse=True)
def instruct(folder) -> None:
    """Has the special tokens of SmolLM2-135M-Instruct, whose end of a text is that of a turn."""
    special = ["<|endoftext|>", "<|im_start|>", "<|im_end|>"]
    words = [*special, *(f"w{id}" for id in range(3, 300))]
    made = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: id for id, word in enumerate(words)}, "w3"))
    made.add_special_tokens(special)
    Path("instruct").mkdir()
    made.save("instruct/tokenizer.json")
    Path("instruct/tokenizer_config.json").write_text(json.dumps({"eos_token": "<|im_end|>"}))


def ended(end: int) -> list[np.ndarray]:
    return [np.append(text, end) for text in TEXTS]


def stored(layout: str, documents: list[np.ndarray]) -> str:
    bare = {"train.bin": np.concatenate(documents).astype("<u2").tobytes()}
    source = put("data", bare if layout == "nanoGPT" else megatron(documents))
    if layout == "shards":
        write("shards", INSTRUCT, source=source)
        source = "shards"
    return f"data.source={source}"


def started(*settings: str):
    """Return the separator of the run, and its warnings."""
    config = resolve_data(configured(INSTRUCT, *settings), PlainConsole(file=(said := io.StringIO())))
    return config.model.separator_id, "".join(line for line in said.getvalue().splitlines() if "Warning" in line)


def rarely(usual: list[int], every: int = 200) -> list[np.ndarray]:
    """Return documents of which only one in so many, and the last, ends in the tokenizer's end of a text."""
    texts = np.random.default_rng(0).integers(3, 300, (1000, 30))
    return [np.array([*text, *(usual if number % every else [2])]) for number, text in enumerate(texts, 1)]


@pytest.mark.parametrize("has_masks", [False, True])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_another_end_of_the_documents_becomes_that_of_the_model(layout, has_masks) -> None:
    assert started(stored(layout, ended(0)), f"model.mask_documents={has_masks}") == (0, "")


@pytest.mark.parametrize("every", [10, 200])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_few_documents_with_the_tokenizers_end_do_not_decide(layout, every) -> None:
    assert started(stored(layout, rarely([0], every)), MASKS) == (0, "")


@pytest.mark.parametrize("layout", LAYOUTS)
def test_masks_refuse_documents_of_which_one_in_200_has_an_end(layout) -> None:
    source = stored(layout, rarely([]))
    with pytest.raises(ConfigError, match=r"id 2 .* so masks .*: tokenise with it after each document"):
        started(source, MASKS)
    assert "so masks" in started(source, MASKS, "model.separator_id=2")[1]


def test_the_marks_of_turns_do_not_take_the_place_of_the_end_of_a_text() -> None:
    Path("instruct/tokenizer_config.json").write_text(json.dumps({"eos_token": "<|endoftext|>"}))
    chats = [np.append([[1, token, 2] for token in text], 0) for text in TEXTS]
    assert started(stored("nanoGPT", chats), MASKS) == (0, "")


def test_masks_refuse_a_named_separator_that_never_occurs() -> None:
    with pytest.raises(ConfigError, match="only at id 1"):
        started(stored("nanoGPT", ended(0)), MASKS, "model.separator_id=1")


@pytest.mark.parametrize("is_mix", [False, True])
def test_files_with_different_ends_are_refused_until_one_is_chosen(is_mix) -> None:
    put("data", megatron(ended(2), name="a") | megatron(ended(0), name="b"))
    data = "data.mix=[{source: data/a.bin}, {source: data/b.bin}]" if is_mix else "data.source=data"
    with pytest.raises(ConfigError) as refused:
        started(data, MASKS)
    assert "id 0 (<|endoftext|>) in b.bin, id 2 (<|im_end|>) in a.bin" in str(refused.value)
    assert started(data, "model.separator_id=0")[0] == 0


@pytest.mark.parametrize("documents", [ended(2), TEXTS], ids=["its own", "added"])
def test_the_tokenizers_own_end_needs_no_warning(documents) -> None:
    assert started(stored("Megatron", documents), MASKS) == (2, "")


@pytest.mark.parametrize("has_corpus", [False, True])
def test_invited_sites_get_the_end_of_the_documents(has_corpus) -> None:
    settings = [INSTRUCT, "run_id=ends", "layout.stages=2", "layout.replicas=1", "layout.max_model_share=1"]
    source = stored("Megatron", ended(0))
    owner = resolve_data(configured(*settings, source))
    write_invitation(owner, Path("invitation"), ["127.0.0.1:47001", "127.0.0.1:47002"])
    site = configured(*settings, "mesh.invitation_dir=invitation", source if has_corpus else "data.source=none")
    assert resolve_data(site).model == owner.model and owner.model.separator_id == 0


@pytest.mark.slow
def test_the_export_ends_a_text_as_the_documents_do() -> None:
    train(*SMALL, INSTRUCT, stored("nanoGPT", ended(0)))
    export_model(open_saved_model("kept"), Path("out"))
    assert json.loads(Path("out/generation_config.json").read_text())["eos_token_id"][0] == 0
    assert json.loads(Path("out/tokenizer_config.json").read_text())["eos_token"] == "<|endoftext|>"


def test_other_ids_of_the_same_tokenizer_are_another_corpus() -> None:
    corpus = Path(put("data", megatron(ended(2), name="a")), "a.bin").absolute()
    runs.save(runs.config(corpus, INSTRUCT), 5)
    put("data", megatron(ended(2)[::-1], name="a"))
    resumed, told = runs.resume(corpus, INSTRUCT)
    assert resumed.checkpoint.first_sample == 0 and "its content has changed" in told[0].sentence
