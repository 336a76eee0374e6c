"""`tessera generate`. That it has the greedy tokens of exported models is tested with the export."""

from __future__ import annotations

import dataclasses
import io
import json
from pathlib import Path

import pytest
import tokenizers
import torch
import transformers

from orchestrator.artifacts.export import generation
from orchestrator.artifacts.export.generation import load_model, load_pretrained
from orchestrator.artifacts.export.text_stream import text_pieces, without_control_codes
from orchestrator.cli.main import main
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.tokenizer import ByteTokenizer
from sharding.model.kv_cache import KVCache
from sharding.model.sampling import GREEDY, Sampling
from sharding.model.stage import build_stage, whole_model
from sharding.plan.partition import partition
from tests.orchestrator.artifacts.export.runs import SMALL, base_model, greedy, loaded, train
from tests.sharding.pretrained.models import model_config


def written(capsys, *arguments):
    capsys.readouterr()
    assert main(["generate", *arguments]) == 0
    return capsys.readouterr()


def test_stages_with_a_cache_each_compute_the_logits_of_the_whole_text():
    model = model_config(base_model("qwen2.5"))
    ids = torch.randint(0, 320, (2, 140), generator=torch.Generator().manual_seed(0))
    stages, found = [(build_stage(model, spec, 0), KVCache()) for spec in partition(model, 2)], []
    with torch.no_grad():
        for x in ids.split([60, 1, 9, 1, 69], 1):
            for stage, cache in stages:
                x = stage(x, cache)
            found.append(x)
        torch.testing.assert_close(torch.cat(found, 1), whole_model(model, 0)(ids), atol=1e-5, rtol=0)


def test_text_comes_in_whole_characters_without_control_codes():
    decode, text = ChatTokenizer(ByteTokenizer()).decode, "ü\x1b[2J東\r\n\x9b🙂\t".encode()
    pieces = list(text_pieces([*text, 0xFF, ord("x"), *"東".encode()[:2]], decode, list("東京".encode())))
    assert [piece for piece in pieces if piece] == ["ü", "[", "2", "J", "東", "\n", "🙂", "\t", "\ufffdx"]


def test_a_tokenizer_with_byte_fallback_keeps_characters_at_both_ends():
    """It replaces all bytes of a sequence that is not valid as a whole."""

    def decode(ids):
        return tokenizers.decoders.ByteFallback().decode([f"<0x{one:02X}>" for one in ids])

    assert "".join(text_pieces([*"🙂".encode(), *"🙂".encode()[:2]], decode, list("🙂\n".encode()))) == "🙂"


@pytest.mark.slow
def test_a_chat_is_answered_as_by_transformers_before_and_after_the_training(capsys, monkeypatch):
    monkeypatch.setattr(generation, "PROMPT_PIECE", 7)
    train(f"model.pretrained={base_model('smollm2')}", "model.lora_rank=4", steps=5)
    assert main(["export", "kept", "out"]) == 0
    tokenizer = transformers.AutoTokenizer.from_pretrained("out")
    turns = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Who hides?"}]
    ids = tokenizer.apply_chat_template(turns, add_generation_prompt=True)["input_ids"]
    options = ("--prompt", "Who hides?", "--temperature", "0", "--max-tokens", "16")

    def expected(folder, prompt):
        text = tokenizer.decode(greedy(loaded(folder), prompt, 16), skip_special_tokens=True)
        return without_control_codes(text).rstrip("\ufffd").removesuffix("\n") + "\n"

    assert expected("out", ids) != expected("base", ids)
    for folder, source in (("out", ["kept"]), ("out", ["out"]), ("base", ["kept", "--before"]), ("base", ["base"])):
        assert written(capsys, *source, *options, "--system", "Be brief.").out == expected(folder, ids)
    raw = written(capsys, "kept", *options, "--raw").out
    assert raw == expected("out", tokenizer("Who hides?").input_ids) != written(capsys, "kept", *options).out


@pytest.mark.slow
def test_a_model_that_learned_conversations_gets_their_template(capsys):
    rows = [{"prompt": f"{number}?", "completion": "Yes"} for number in range(60)]
    Path("talk.jsonl").write_text("\n".join(map(json.dumps, rows)))
    train(*SMALL, "data.source=talk.jsonl", "train.seq_len=64")
    options = ("kept", "--prompt=7?", "--seed=0")
    assert written(capsys, *options) == written(capsys, *options, "--chat") != written(capsys, *options, "--raw")
    assert main(["export", "kept", "out"]) == 0
    turns, tokenizer = [{"role": "user", "content": "7?"}], transformers.AutoTokenizer.from_pretrained("out")
    assert tokenizer.apply_chat_template(turns, add_generation_prompt=True).input_ids == list(
        b"User:\n7?\nAssistant:\n"
    )


@pytest.mark.slow
def test_a_seed_repeats_a_text_and_an_end_token_ends_it(capsys, monkeypatch):
    train(*SMALL)
    first, again, other = (written(capsys, "kept", "--prompt=The", f"--seed={seed}") for seed in (1, 1, 2))
    assert first.out == again.out != other.out
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"\xef\xbb\xbfThe\r\n")))
    assert written(capsys, "kept", "--prompt=-", "--seed=1") == first
    assert "Stopped after 21 tokens" in first.err  # it was trained on 24
    model = load_model("kept")
    assert "".join(model.stream("The", sampling=Sampling(seed=1))).strip() == first.out.strip()
    tokens = list(model.tokens([84], 9, GREEDY))
    ending = dataclasses.replace(model, end_ids=(tokens[4],))
    assert list(ending.tokens([84], 9, GREEDY)) == tokens[: tokens.index(tokens[4])]


def test_no_token_is_computed_beyond_a_sliding_window():
    model = dataclasses.replace(load_pretrained(base_model("mistral", sliding_window=12)), end_ids=())
    assert len(list(model.tokens([5] * 10, 50, GREEDY))) == 3
    with pytest.raises(ValueError, match="attends only to 12"):
        next(model.tokens([5] * 13, 50))


@pytest.mark.parametrize("option", ["--temperature=-1", "--temperature=nan", "--top-p=0", "--before", "--device=gpu"])
def test_a_wrong_option_is_one_sentence(option, capsys):
    train(*SMALL, steps=0)
    assert main(["generate", "kept", option]) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1
