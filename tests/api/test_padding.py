"""Steps count rows times their length. Every output says how much of that is padding."""

from __future__ import annotations

import json

import pytest

from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.data.samples.source import OpenTokens
from orchestrator.telemetry.format.text import count
from tessera.testing import reference
from tests.orchestrator.data.chat.models import model_folder

TINY = ["model.hidden_size=16", "model.num_layers=2", "model.num_heads=2", "model.num_kv_heads=1", "layout.stages=1"]
TRAIN = ["train.seq_len=128", "train.num_microbatches=12", "train.microbatch_size=1", "train.validate_every=0"]


@pytest.fixture
def settings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tokenizer").mkdir()
    turns = [[{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "no " * n + "."}] for n in range(12)]
    (tmp_path / "chats.jsonl").write_text("".join(json.dumps({"messages": one}) + "\n" for one in turns))
    (tmp_path / "held.jsonl").write_text(json.dumps({"prompt": "Hi", "completion": "Yes."}))
    (tmp_path / "text.txt").write_text(" ".join(map(str, range(500))))
    return [*TINY, *TRAIN, f"data.tokenizer={model_folder(tmp_path / 'tokenizer')}", "data.validation=held.jsonl"]


def opened(settings, *more):
    config = load(None, [*settings, *more])
    return OpenTokens(config.data, config.train)()


@pytest.mark.slow
def test_steps_summary_and_report_say_what_is_left_without_padding(settings, capfd):
    real = opened(settings, "data.source=chats.jsonl").description.tokens
    settings += ["data.source=chats.jsonl", "train.steps=2"]
    result = reference(None, settings)
    assert [step.tokens * (1 - step.padding_share) for step in result.steps] == pytest.approx([real, real])
    assert result.report["padding_share"] == pytest.approx(1 - real / (12 * 128))
    remark = f"are padding, which leaves about {count(2 * real)}"
    assert main(["reference", *settings]) == 0
    assert remark in " ".join(capfd.readouterr().out.split())
    assert remark in (result.folder / "report.html").read_text()


@pytest.mark.slow
def test_packing_and_plain_text_lower_the_share(settings):
    padded = opened(settings, "data.source=chats.jsonl")
    packed = opened(settings, "data.source=chats.jsonl", "data.packing=true")
    mixed = opened(settings, "data.mix=[{source: chats.jsonl}, {source: text.txt, weight: 3}]")
    assert opened(settings, "data.source=text.txt").padding_share() == 0
    assert mixed.padding_share() == pytest.approx(padded.padding_share() / 4)
    wanted = 1 - packed.description.tokens / (128 * packed.description.packed_rows)
    assert packed.padding_share() == pytest.approx(wanted, abs=1 / 128) and wanted < padded.padding_share()
