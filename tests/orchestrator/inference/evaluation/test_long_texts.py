"""Texts beyond a window, or beyond the length at which a model changes its positions, beside transformers."""

from __future__ import annotations

import json
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import transformers

from actors.inference.serving.request_check import check_request
from actors.inference.serving.requests import RefusedError, Request
from actors.inference.serving_setup import serving_setup
from benchmarks.families import plain
from benchmarks.families.tiny_models import tiny_config
from orchestrator.artifacts.export import generation
from orchestrator.artifacts.export.generation import load_pretrained
from orchestrator.cli.main import main
from orchestrator.inference.evaluation.harness import HarnessModel
from orchestrator.inference.evaluation.subjects import LocalSubject, Text
from orchestrator.inference.serving.served_config import served_config
from orchestrator.run.preparation.pretrained_start import switch_lines
from sharding.inspection.comparison import Comparison
from sharding.inspection.tiny_copy import tiny_copy
from sharding.model.sampling import GREEDY
from sharding.pretrained.transformers_version import UnfitModelError
from tests.orchestrator.data.chat.models import model_folder
from tests.sharding.generic.models import write_model

pytestmark = pytest.mark.slow
SWITCH = 30
LONG_ROPE = {
    "max_position_embeddings": 400,
    "original_max_position_embeddings": SWITCH,
    "rope_parameters": {"rope_type": "longrope", "short_factor": [1.0] * 4, "long_factor": [9.0] * 4},
}
DYNAMIC = {"max_position_embeddings": SWITCH, "rope_parameters": {"rope_type": "dynamic", "factor": 8.0}}
IDS = torch.randint(5, 300, (70,), generator=torch.Generator().manual_seed(0)).tolist()


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def written(family, **changes):
    return model_folder(write_model(family, **changes))


def write_conversation(words):
    """Return its ids, and the place where its answer begins."""
    turns = [{"role": "user", "content": "zq " * words}, {"role": "assistant", "content": "It is Paris."}]
    Path("chat.jsonl").write_text(json.dumps({"messages": turns}))
    apply = transformers.AutoTokenizer.from_pretrained("base").apply_chat_template
    return apply(turns)["input_ids"][:-1], len(apply(turns[:1], add_generation_prompt=True)["input_ids"])


def logprobs(source, ids):
    logits = plain.logits_of(plain.whole_model(source), torch.tensor([ids[:-1]]))[0]
    return logits.log_softmax(1)[range(len(ids) - 1), ids[1:]]


@pytest.mark.parametrize(
    ("family", "changes", "words"),
    [("llama", {"max_position_embeddings": 4096}, 700), ("mistral", {}, 100), ("phi3", LONG_ROPE, 100)],
)
def test_a_conversation_is_scored_whole_and_a_cut_is_said(family, changes, words, capsys):
    source = written(family, **changes)
    ids, answer = write_conversation(words)
    wanted = -float(logprobs(source, ids)[answer - 1 :].mean())
    command = ["eval", source, "--file", "chat.jsonl", "--json"]
    capsys.readouterr()  # the reference's libraries print when they are imported
    assert main(command) == 0
    said = capsys.readouterr()
    assert json.loads(said.out)[0]["value"] == pytest.approx(wanted, abs=1e-4) and "cut" not in said.err
    assert main([*command, "--window", "100"]) == 0
    assert "1 of the conversations in chat.jsonl is longer than --window 100" in capsys.readouterr().err


def test_what_the_model_cannot_read_is_counted_and_pairs_get_advice_for_this_command(capsys):
    source = written("llama", max_position_embeddings=64)
    write_conversation(100)
    assert main(["eval", source, "--file", "chat.jsonl"]) == 0
    assert "longer than the 64 tokens that the model reads" in capsys.readouterr().err
    model = load_pretrained(source)
    harness = HarnessModel(LocalSubject(model), model.tokenizer, 20, lambda _: lambda *_: None)
    harness._loglikelihood_tokens([(None, IDS[:length], [7]) for length in (20, 21)])
    assert (harness.cut, harness.texts) == (1, 2)
    Path("pairs.jsonl").write_text(json.dumps({"prompt": "Hi", "chosen": "a", "rejected": "b"}))
    assert main(["eval", source, "--file", "pairs.jsonl"]) == 2
    said = capsys.readouterr().err
    assert "--field prompt,chosen" in said and "train." not in said
    assert main(["eval", source, "--file", "pairs.jsonl", "--field", "prompt,chosen"]) == 0


@pytest.mark.parametrize(("family", "changes"), [("phi3", LONG_ROPE), ("llama", DYNAMIC)], ids=["LongRoPE", "dynamic"])
def test_positions_that_change_with_the_length_equal_transformers_beyond_their_switch(family, changes, monkeypatch):
    monkeypatch.setattr(generation, "PROMPT_PIECE", 16)
    source = written(family, **changes)
    model = replace(load_pretrained(source), end_ids=())
    for ids in (IDS, IDS[:50], IDS[:SWITCH]):
        assert [one.logprob for one in model.scores(ids, 1)] == pytest.approx(logprobs(source, ids).tolist(), abs=1e-4)
    for prompt in (IDS[:40], IDS[: SWITCH - 3]):
        theirs = plain.whole_model(source)
        wanted = plain.greedy(theirs, prompt, 12)
        if changes is DYNAMIC:  # it keeps its cache
            given = {"max_new_tokens": 12, "do_sample": False, "eos_token_id": -1, "pad_token_id": 0}
            wanted = plain.whole_model(source).generate(torch.tensor([prompt]), **given)[0, -12:].tolist()
        assert list(model.tokens(prompt, 12, GREEDY)) == wanted


def test_stages_answer_up_to_the_switch_and_the_start_says_why():
    config = served_config(written("phi3", **LONG_ROPE), overrides=["layout.stages=2", "layout.max_model_share=1"])
    assert f"may have {SWITCH} tokens together" in " ".join(switch_lines(config))
    check_request(Request((5,) * (SWITCH - 2), 2), (), serving_setup(config))
    with pytest.raises(RefusedError, match=f"may have {SWITCH}"):
        check_request(Request((5,) * (SWITCH - 2), 3), (), serving_setup(config))


def test_the_check_before_a_run_finds_a_switch_that_is_not_known(monkeypatch):
    monkeypatch.setattr("sharding.inspection.comparison.length_switch", lambda config: None)
    config = json.loads(tiny_config("phi3", num_hidden_layers=2, **LONG_ROPE).to_json_string())
    with pytest.raises(UnfitModelError, match="change with the length"):
        Comparison(tiny_copy(config, 0)).behaviour()


@pytest.mark.parametrize(("family", "is_shared"), [("llama", True), ("phi3", False)])
def test_choices_share_their_question_and_only_scored_tokens_get_logits(family, is_shared, monkeypatch):
    for name, size in (("PROMPT_PIECE", 16), ("HEAD_ROWS", 7), ("SOFTMAX_ROWS", 3)):
        monkeypatch.setattr(generation, name, size)
    source = written(family)
    model = load_pretrained(source)
    question = IDS[:40]
    choices = [Text([*question, *choice], 40) for choice in ([5, 6, 7], [8], [5, 9])]
    texts = [*choices, Text([*question[:30], 3, 4, 5], 32), Text(question, 1), Text(IDS[1:9], 4)]
    rows = Counter()
    for name in ("embedding", "head"):
        layer = getattr(model.module, name)

        def counted(x, name=name, forward=layer.forward):
            rows[name] += x.shape[1] if name == "embedding" else len(x)
            return forward(x)

        monkeypatch.setattr(layer, "forward", counted)
    for text, scores in zip(texts, LocalSubject(model).score(texts, lambda: None), strict=True):
        wanted = logprobs(source, text.ids)[text.score_from - 1 :]
        assert [one.logprob for one in scores] == pytest.approx(wanted.tolist(), abs=1e-4)
    assert rows["head"] == sum(len(text.ids) - text.score_from for text in texts)
    assert rows["embedding"] == sum(len(text.ids) - 1 for text in texts) - is_shared * (39 + 39 + 30)
