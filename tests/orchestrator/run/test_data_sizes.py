"""What the data decide at the start of a fine-tuning, and how `tessera data` shows it."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from actors.run_events.resuming import SettingChanged
from actors.run_events.settings import SettingNotApplied
from benchmarks.preference.pairs import write_pairs
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from orchestrator.artifacts.export.saved_model import open_saved_model
from orchestrator.artifacts.saved.changed_settings import changed_settings
from orchestrator.cli.main import main
from orchestrator.config.loading import as_yaml, config_hash, load
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.tokens import model_tokenizer, tokenised
from orchestrator.run.checkpoints.held_out import NOT_CLEAN, SAME_VALIDATION
from orchestrator.run.preparation.data_sizes import with_data_sizes
from orchestrator.run.preparation.resolve import resolve_config
from orchestrator.tickets.invitations import write_invitation
from sharding.packed_rows import text_lengths
from tests.integration.tuning import SETTINGS, resolved, trained, write_base
from tests.orchestrator.data.chat.models import smollm
from tests.sharding.support.engines import one_rank as one_rank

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
    assert source.description.train_windows == 19 and "1 document that the validation" in said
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
        release.setattr(
            tokenised,
            "read_tokenizer",
            lambda *name: replace(one := read(*name), definition=one.earlier.split_by_class),
        )
        before = resolved(*settings)
    manifest = Manifest(CheckpointId(0, 2), "old", 0, (), as_yaml(before), {"fingerprint": before.data.fingerprint})
    now = resolved(*settings)
    found = list(changed_settings(manifest, now))
    assert now.data.tokenizer_hash != before.data.tokenizer_hash
    said = [one.sentence for one in found if isinstance(one, SettingChanged)]
    assert all(name in sentence for name, sentence in zip(changes, said, strict=True)), said


def resumed(*settings):
    """Return the config, and all that the start says."""
    config = resolved("checkpoint.resume=kept", "checkpoint.url=kept", *settings, events=(events := []))
    changes = (one.sentence for one in events if isinstance(one, SettingChanged))
    summary = next(one for one in events if not isinstance(one, SettingNotApplied))
    return config, " ".join([*summary.lines, *changes])


@pytest.mark.usefixtures("one_rank")
def test_epochs_and_passes_after_a_resume_are_those_of_the_present_data():
    write("held.jsonl", ["Paris", "Rome"])
    write("rows.jsonl", ["z" * number for number in range(1, 21)])
    trained(resolved("checkpoint.url=kept", validation := "data.validation=held.jsonl"))  # 4 steps of 8 rows
    write("b.jsonl", [str(number) for number in range(48)])
    config, said = resumed("data.source=b.jsonl", "train.epochs=1", validation)
    assert config.train.steps == 4 + 6 and "makes 1 pass " in said and "6 steps after the 4" in said
    assert SAME_VALIDATION in said
    assert "makes 0.5 passes" in resumed("data.source=b.jsonl", "train.steps=7", validation)[1]
    assert "train.steps=28." in resumed("data.source=b.jsonl", "train.steps=99", validation)[1]
    assert resumed("train.epochs=2", "train.num_microbatches=1", validation)[0].train.steps == 4 + (40 - 32) // 4
    trained(config)
    assert resumed("data.source=b.jsonl", "train.epochs=2", validation)[0].train.steps == 4 + 12
    write("held.jsonl", ["1", "2"])
    assert NOT_CLEAN in resumed("train.steps=20", validation)[1]


@pytest.mark.usefixtures("one_rank")
def test_a_run_that_has_begun_without_a_token_of_a_side_file_resumes_and_opens(monkeypatch):
    settings = Path("base/tokenizer_config.json")
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"pad_token": "<late>"}))
    with monkeypatch.context() as release:
        release.setattr(model_tokenizer, "_all_tokens", lambda *_: [])
        trained(before := resolved("checkpoint.url=kept"))
    assert resolved().data.tokenizer_hash != before.data.tokenizer_hash
    assert resumed("train.steps=6")[0].data.fingerprint == before.data.fingerprint
    Path("base").rename("moved")
    assert open_saved_model("kept").tokenizer.tokenizer.fingerprint == before.data.tokenizer_hash


def test_the_advice_on_cut_rows_can_be_followed():
    write("rows.jsonl", ["a", "b", "z" * 999])
    config, _, said = started("train.seq_len=auto")
    assert f"reads at most {config.model.max_positions:,} tokens" in said and "Set train.seq_len" not in said


def test_auto_makes_room_for_packing_and_the_start_says_when_nothing_is_packed():
    write("rows.jsonl", list("bdgjkmqvwxzBDGJKMVWX"))
    alone = resolved("train.seq_len=auto").train.seq_len
    config, source, _ = started("train.seq_len=auto", "data.packing=true")
    assert source.description.packed_rows == source.description.train_windows // 2
    said = started(f"train.seq_len={alone}", "data.packing=true")[2]
    assert "Each conversation has a row to itself" in said and f"train.seq_len={config.train.seq_len}," in said


@pytest.mark.parametrize("name", ["finetune.yaml", "club.yaml"])
def test_the_shipped_configs_pack(name):
    smollm()
    config = with_data_sizes(load(str(Path(__file__).parents[3] / "cluster_configs/runs" / name), []))
    tokens = OpenTokens(config.data, config.train)()
    microbatches = [tokens.microbatch(step, index) for step in range(8) for index in range(4)]
    assert sum(len(row) for one in microbatches for row in text_lengths(one[:, 1:])) >= 0.95 * 2 * 8 * 8
