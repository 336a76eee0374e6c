"""Sources take turns by their weights."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from orchestrator.config.loading import as_yaml, from_yaml
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.mix import shares_of, turn
from orchestrator.data.stored.shard_writer import write_shards
from orchestrator.run.participants.run_settings import may_share, shared_settings, with_own_source
from orchestrator.run.preparation.data_summary import beginning, data_lines
from tests.orchestrator.data.stored.corpora import CHATS, TEXTS, configured, opened, samples, write_rows

MIX = "data.mix=[{source: a.jsonl, weight: 3}, {source: b.jsonl}]"


@pytest.fixture(autouse=True)
def sources(folder) -> None:
    write_rows("a.jsonl", TEXTS)
    write_rows("b.jsonl", CHATS[:8])


def test_each_source_gets_its_share_of_any_beginning_and_its_samples_in_order() -> None:
    shares, taken = shares_of([0.001, 0.3, 2, 2]), [0] * 4
    assert {turn(shares, sample)[0] for sample in range(4)} == {0, 1, 2, 3}
    for sample in range(3000):
        source, own = turn(shares, sample)
        assert own == taken[source]
        taken[source] += 1
        assert abs(taken[source] - shares[source] * (sample + 1)) < 2


def test_a_mix_has_the_samples_of_its_sources_also_after_a_resume() -> None:
    mixed, a, b = opened(MIX), opened("data.source=a.jsonl"), opened("data.source=b.jsonl")
    rows = samples(mixed)
    assert np.array_equal(rows[:160:4], samples(b)[:40]) and np.array_equal(rows[160::4], b.validation(0))
    assert np.array_equal(np.delete(rows[:160], np.s_[::4], axis=0), samples(a)[:120])
    resumed = opened(MIX, "train.microbatch_size=3", begin=FirstSample(5, 40))
    assert np.array_equal(resumed.microbatch(6, 1), rows[49:52])
    same = opened("data.mix=[{source: b.jsonl, weight: 0.25}, {source: a.jsonl, weight: 0.75}]")
    assert same.fingerprint == mixed.fingerprint != opened(MIX.replace("3", "2")).fingerprint
    assert np.array_equal(samples(same), rows)
    assert opened("data.mix=[{source: a.jsonl}]").fingerprint == a.fingerprint
    lines = data_lines(mixed.description, configured(MIX))
    assert lines[1].startswith(".../a.jsonl, 75 % of the samples: 200 documents") and "0.26 passes" in lines[1]
    assert "with 5.7 passes" in lines[-1]
    assert beginning(mixed.description).startswith("It begins with: Document 0")


@pytest.mark.parametrize(
    ("settings", "sentence"),
    [
        ([MIX.replace("3", "0")], r"data.mix\[0\].weight=0 must be a number above 0"),
        ([MIX.replace("3", ".nan")], "must be a number above 0"),
        (["data.mix=[a.jsonl, b.jsonl]"], r"must be a list of entries: \[\{source: a"),
        (["data.mix=[{weight: 2}]"], r"data.mix\[0\] names no source"),
        ([MIX, "data.source=a.jsonl"], "takes the place of data.source"),
        ([MIX.replace("b.", "a.")], "have the same data"),
        ([MIX.replace("b.jsonl", "shards")], "have different tokenizers"),
    ],
)
def test_a_mix_that_cannot_work_is_one_sentence(settings: list[str], sentence: str) -> None:
    if "shards" in settings[0]:
        write_shards(configured("data.source=b.jsonl", "data.tokenizer=bpe").data, "shards")
    with pytest.raises(ValueError, match=sentence):
        opened(*settings)


def test_paths_become_absolute_and_a_ticket_has_only_a_mix_that_all_can_read(monkeypatch) -> None:
    monkeypatch.setenv("TEXTS", "texts")
    local = configured("data.mix=[{source: $TEXTS/a}, {source: 's3://bucket/b'}]")
    assert [one.source for one in local.data.mix] == [str(Path("texts/a").absolute()), "s3://bucket/b"]
    assert from_yaml(as_yaml(local)) == local
    ticket = shared_settings(as_yaml(local))
    assert ticket["data.source"] == "none" and "data.mix" not in ticket
    assert "data.source" not in with_own_source(ticket, {"data.mix": []}, "bytes")
    assert not may_share("data.mix", [{"source": "/etc"}])
    ticket = shared_settings(as_yaml(configured("data.mix=[{source: stdlib, weight: 2}, {source: 's3://bucket/b'}]")))
    assert ticket["data.mix"] == [{"source": "stdlib", "weight": 2}, {"source": "s3://bucket/b"}]
