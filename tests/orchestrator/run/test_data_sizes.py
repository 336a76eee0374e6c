"""What the data decide at the start of a fine-tuning, and how `tessera data` shows it."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from actors.run_events.driver import SettingChanged
from benchmarks.preference.pairs import write_pairs
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from orchestrator.cli.main import main
from orchestrator.config.loading import as_yaml, config_hash, load
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.tokens import tokenised
from orchestrator.run.participants.invitations import write_invitation
from orchestrator.run.resolve import resolve_config
from orchestrator.saved.changed_settings import changed_settings
from tests.integration.tuning import SETTINGS, resolved, write_base
from tests.orchestrator.data.chat.models import smollm

pytestmark = pytest.mark.slow


def write(name, answers):
    Path(name).write_text("\n".join(json.dumps({"prompt": "Hi", "completion": one}) for one in answers))


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_base()
    write("rows.jsonl", ["z" * 10 * number for number in range(1, 21)])


def started(*settings):
    config = resolved(*settings, events=(events := []))
    return config, OpenTokens(config.data, config.train)(), " ".join(events[0].lines)


def test_auto_is_the_shortest_length_that_cuts_nothing_and_many_cut_rows_are_a_warning():
    config, source, said = started("train.seq_len=auto")
    assert source.description.conversations.cut == 0 and "Warning" not in said
    assert started(f"train.seq_len={config.train.seq_len - 1}")[1].description.conversations.cut == 1
    assert "of 20 rows are cut or left out" in started()[2]
    write("rows.jsonl", ["a", "b", "z" * 999])
    assert resolved("train.seq_len=auto").train.seq_len == config.model.max_positions


def test_epochs_become_steps_and_later_steps_take_their_place():
    Path("run.yaml").write_text("model: {pretrained: base}\ntrain: {epochs: 30.2}")
    settings = [one for one in SETTINGS if "steps=" not in one]
    config = resolve_config(load("run.yaml", settings))
    assert (config.train.steps, config.optimizer.warmup_steps) == (61, 3)  # 16 rows, 8 a step
    assert resolve_config(load("run.yaml", [*settings, "train.steps=5"])).train.steps == 5


@pytest.mark.parametrize("objective", ["next-token", "dpo"])
def test_an_invited_site_without_the_data_gets_the_sizes(objective):
    if objective == "dpo":
        write_pairs(Path("rows.jsonl"), 20)
    settings = [*SETTINGS, "train.seq_len=auto", "train.epochs=3", f"train.objective={objective}"]
    owner = resolve_config(load(None, settings))
    write_invitation(owner, Path("invitation"), ["127.0.0.1:47001", "127.0.0.1:47002"])
    other = resolve_config(load(None, [*settings, "mesh.invitation_dir=invitation", "data.source=none"]))
    assert other.train == owner.train and config_hash(other) == config_hash(owner)


@pytest.mark.parametrize("more", [(), ("model.pretrained=", "data.tokenizer=bpe", "data.vocab_size=280")])
def test_a_validation_file_takes_the_place_of_held_out_rows(more):
    write("held.jsonl", ["Paris", "Rome", "z" * 10])
    _, source, said = started("data.validation=held.jsonl", *more)
    assert sorted(source.tokenizer.decode(row[row >= 0]) for row in source.validation(0)) == [
        "",
        "Paris",
        "Rome",
        "z" * 10,
    ]
    assert source.description.train_windows == 20 and "1 conversation of the validation, too" in said
    write("held.jsonl", ["Paris"])
    assert started("data.validation=held.jsonl", *more)[1].fingerprint != source.fingerprint
    with pytest.raises(ValueError, match=r"data\.validation"):
        started("data.validation=absent.jsonl", *more)


def test_tessera_data_marks_what_counts(capsys):
    write_pairs(Path("rows.jsonl"), 4)
    Path("held.jsonl").write_text(json.dumps({"prompt": "[red]?", "chosen": "Paris", "rejected": "Rome"}))
    command = ["data", *SETTINGS, "train.objective=dpo", "data.validation=held.jsonl", "--validation"]
    assert main(command) == 0
    shown = capsys.readouterr().out
    assert "[red]?<over>\n<turn>assistant\n⟦Paris<over>\n⟧" in shown and "Pair 1, rejected" in shown
    assert main([*command, "--json"]) == 0
    assert [sum(json.loads(line)["counted"]) > 2 for line in capsys.readouterr().out.splitlines()] == [True, True]


@pytest.mark.parametrize(("answer", "changes"), [("Mix.", []), ("Steps:\n\n1. Mix", ["data.tokenizer"])])
def test_a_checkpoint_of_smollm2_from_an_earlier_release_resumes(answer, changes, monkeypatch):
    write("rows.jsonl", [answer, "a", "b"])
    settings, read = ("model.pretrained=", f"data.tokenizer={smollm()}"), tokenised.read_tokenizer
    with monkeypatch.context() as release:
        release.setattr(tokenised, "read_tokenizer", lambda *name: replace(one := read(*name), definition=one.former))
        before = resolved(*settings)
    manifest = Manifest(CheckpointId(0, 2), "old", 0, (), as_yaml(before), {"fingerprint": before.data.fingerprint})
    now = resolved(*settings)
    found = list(changed_settings(manifest, now))
    assert now.data.tokenizer_hash != before.data.tokenizer_hash
    said = [one.sentence for one in found if isinstance(one, SettingChanged)]
    assert all(name in sentence for name, sentence in zip(changes, said, strict=True)), said
