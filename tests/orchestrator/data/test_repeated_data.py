"""Passes and equal documents are said, and validation has no text that is trained on."""

from __future__ import annotations

import json
import random
import re

import pytest

from actors.interface.counted_tokens import plain_ids
from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.samples import kept, leaks
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.source import OpenTokens
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.preparation.resolve import resolve_data
from sharding.train_config import TrainConfig

TRAIN = TrainConfig(seq_len=48, microbatch_size=1, num_microbatches=1, steps=10)
TEXTS = [random.Random(number).randbytes(50).hex() for number in range(600)]


@pytest.fixture(params=["texts", "conversations"])
def corpus(request, tmp_path):
    def corpus(texts):
        rows = texts if request.param == "texts" else [{"prompt": "a", "completion": text} for text in texts]
        (tmp_path / "rows.json").write_text(json.dumps(rows))
        return DataConfig(source=str(tmp_path / "rows.json"), cache=str(tmp_path / "cache"))

    return corpus


def phrases(tokens):
    """Return all stretches of 12 random characters in training, and in validation."""
    found = tokens.description
    trained = [tokens.microbatch(step, 0)[0] for step in range(found.train_windows)]
    held = [tokens.validation(index)[0] for index in range(found.validation_windows)]
    texts = [[bytes(plain_ids(row).tolist()) for row in rows] for rows in (trained, held)]
    return [{part for text in some for at in range(38) if (part := text[at : at + 12]).isalnum()} for some in texts]


def start(data, train=TRAIN):
    console, events = PlainConsole(record=True), []
    resolve_data(RunConfig(data=data, train=train), console, events.append)
    said = console.export_text()
    assert all(line in said for line in events[0].lines)
    return said


@pytest.mark.parametrize(
    ("copies", "says"),
    [(TEXTS[::5], "120 .* equal to an earlier one; validation leaves out"), (TEXTS, "600 .* earlier one and left out")],
    ids=["some", "all"],
)
@pytest.mark.slow
def test_equal_documents_are_counted_and_do_not_leak(corpus, copies, says, monkeypatch):
    monkeypatch.setattr(leaks, "_REPEATS_AT_ONCE", 7)
    data = corpus(TEXTS + copies)
    trained, held = phrases(OpenTokens(data, TRAIN)())
    assert held and not trained & held
    assert re.search(says, start(data))


def test_a_copy_of_the_only_file_changes_nothing(tmp_path):
    data = DataConfig(source=str(tmp_path), cache=str(tmp_path / "cache"))
    (tmp_path / "a.txt").write_text("\n".join(TEXTS))
    alone = OpenTokens(data, TRAIN)().fingerprint
    (tmp_path / "a - Copy.txt").write_text("\n".join(TEXTS))
    assert OpenTokens(data, TRAIN)().fingerprint == alone
    said = start(data)
    assert "1 document is equal to an earlier one" in said and "Files read: a - Copy.txt, a.txt (as text)" in said


def test_one_repeated_document_is_trained_on_with_a_warning(corpus):
    assert "validation has text that is trained on" in start(corpus(TEXTS[:1] * 50))


@pytest.mark.parametrize(
    ("size", "steps", "samples", "says"),
    [(2000, 10, 40, "with 6.7 passes"), (2000, 10, 40, "or train.steps=6."), (200, 1, 64, "or smaller steps")],
)
def test_many_passes_are_a_warning(tmp_path, size, steps, samples, says):
    (tmp_path / "a.txt").write_text("".join(TEXTS)[:size])
    data = DataConfig(source=str(tmp_path / "a.txt"), cache=str(tmp_path / "cache"), holdout=0.01)
    assert says in start(data, TrainConfig(steps=steps, num_microbatches=1, microbatch_size=samples, seq_len=32))
    assert "Warning" not in start(data, TrainConfig(steps=4, num_microbatches=1, microbatch_size=1, seq_len=32))


@pytest.mark.slow
def test_held_out_text_is_found_again_wherever_a_corpus_grows(corpus, monkeypatch):
    monkeypatch.setattr(kept, "_TOKENS_AT_ONCE", 1000)
    tokens = OpenTokens(corpus(TEXTS[100:500]), TRAIN)()
    ever_trained, first_held = phrases(tokens)
    for grown in ([*TEXTS[:50], *TEXTS[100:550]], TEXTS):
        data = corpus(grown)
        assert phrases(OpenTokens(data, TRAIN)())[1] & ever_trained, "the usual split is not clean"
        held_out = OpenTokens(data, TRAIN)().locate(tokens.held_out())
        tokens = OpenTokens(data, TRAIN, FirstSample(held_out=held_out))()
        trained, held = phrases(tokens)
        assert held == first_held and not held & trained and len(trained) > len(ever_trained)
        ever_trained |= trained
