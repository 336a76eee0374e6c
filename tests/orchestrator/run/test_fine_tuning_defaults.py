"""What a fine-tuning of a few lines gets, and what a resume keeps of it."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks.preference.pairs import write_pairs
from orchestrator.cli.main import main
from orchestrator.config.loading import config_hash, load
from orchestrator.config.paths import with_absolute_paths
from orchestrator.config.run_config import ConfigError
from orchestrator.data.fingerprint import lesson_fingerprint
from orchestrator.data.samples.source import OpenTokens
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.preparation.continued_config import load_for
from orchestrator.run.preparation.pretrained_start import pinned
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.tickets.invitations import write_invitation
from tests.integration.tuning import write_base
from tests.orchestrator.config.resolved import load_resolved
from tests.orchestrator.data.stored.corpora import write_rows
from tests.orchestrator.run.checkpoints.test_changed_settings import save

pytestmark = pytest.mark.slow
BASE = "model.pretrained=base"
CHATS = "data.source=chats.jsonl"
TEACH = "train.objective=teach"
LAYOUT = ("run_id=tuning", "layout.stages=2", "layout.replicas=1", "layout.max_model_share=1")
KEPT = ("checkpoint.url=kept", "checkpoint.resume=kept", "train.steps=50")


def chats(name: str, lengths) -> str:
    rows = [{"prompt": f"Question {at} of {name}?", "completion": "z" * length} for at, length in enumerate(lengths)]
    return write_rows(name, rows)


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_base(max_position_embeddings=16384)
    chats("chats.jsonl", range(10, 410, 10))


def started(*settings: str):
    config = resolve_checkpoint(resolve_data(with_absolute_paths(load(None, [*LAYOUT, *settings]))))
    return config, OpenTokens(config.data, config.train)().description


@pytest.mark.parametrize("settings", [[], [BASE], [BASE, "model.lora_rank=4"], [BASE, TEACH]], ids=str)
def test_no_conversation_is_cut_by_default(settings):
    _, found = started(CHATS, *settings)
    assert found.conversations.longest > 400 and (found.conversations.cut, found.conversations.beyond) == (0, 0)


def test_a_single_long_conversation_is_whole_while_the_model_has_room():
    _, found = started(BASE, f"data.source={chats('long.jsonl', [*range(1, 300), 9000])}")
    assert found.conversations.longest > 9000 and found.conversations.cut == 0


@pytest.mark.parametrize("model", [[], [BASE]], ids=str)
def test_no_pair_is_cut_by_default(model):
    write_rows("pairs.jsonl", [{"prompt": f"{at}?", "chosen": "a" * 200, "rejected": "b" * 300} for at in range(40)])
    _, found = started(*model, "data.source=pairs.jsonl", "train.objective=dpo")
    assert found.conversations.cut == 0


def test_a_named_length_and_that_of_a_new_model_on_plain_text_stay():
    Path("text.txt").write_text(" ".join(map(str, range(9000))))
    assert started("data.source=text.txt")[0].train.seq_len == 128
    assert started(CHATS, "train.seq_len=128")[0].train.seq_len == 128


@pytest.mark.parametrize("model", [[], [BASE]], ids=str)
def test_a_run_that_has_begun_with_cut_conversations_keeps_its_length_and_position(model):
    sizes = "train.num_microbatches=4", "train.microbatch_size=2"
    save(started(*model, CHATS, *KEPT, *sizes, "train.seq_len=128")[0], 2)
    config, _ = started(*model, CHATS, *KEPT, *sizes)
    assert (config.train.seq_len, config.checkpoint.first_sample) == (128, 16)


@pytest.mark.parametrize("settings", [[], [BASE], [BASE, TEACH]], ids=str)
def test_an_invited_site_without_the_data_gets_the_same_run(settings):
    owner, _ = started(CHATS, *settings)
    write_invitation(owner, Path("invitation"), ["127.0.0.1:47001", "127.0.0.1:47002"])
    site = load(None, [*LAYOUT, *settings, "mesh.invitation_dir=invitation", "data.source=none"])
    assert config_hash(resolve_data(site)) == config_hash(resolve_data(replace(owner, checkpoint=site.checkpoint)))


def test_a_lesson_of_three_lines_is_that_of_the_shipped_club():
    own, found = started(BASE, "data.source=example:facts", TEACH)
    assert found.lesson.ordinary and found.lesson.similar
    club = resolve_data(with_absolute_paths(load(str(RUN_CONFIGS / "club.yaml"), [*LAYOUT, BASE])))
    assert (own.model, own.optimizer, own.train, own.data) == (club.model, club.optimizer, club.train, club.data)


def test_a_later_host_of_a_club_gets_the_defaults_of_the_first():
    first = load_resolved(None, [*LAYOUT, BASE, TEACH, "mesh.hosted=true"])
    model = {f"model.{name}": value for name, value in vars(pinned(first).model).items()}
    later = load_resolved(None, [*LAYOUT, TEACH, "mesh.hosted=true"], stored=[model])
    assert (later.optimizer, later.train, later.data.ordinary) == (first.optimizer, first.train, first.data.ordinary)


def test_a_lesson_whose_rows_hold_no_ordinary_conversation_is_refused():
    settings = BASE, f"data.source={write_rows('note.jsonl', [{'text': 'The key is under the mat.'}])}", TEACH
    with pytest.raises(ConfigError, match=r"greater train\.seq_len"):
        started(*settings, "train.seq_len=8")
    assert started(*settings, "train.seq_len=8", "data.ordinary=[]")[0].train.teaches


def test_a_fine_tuning_makes_two_passes_at_a_rate_that_keeps_the_model():
    config, found = started(BASE, f"data.source={chats('many.jsonl', [9] * 400)}")
    train = config.train
    assert train.steps * train.num_microbatches * train.microbatch_size == 2 * found.samples
    assert config.optimizer.lr == 2e-5
    adapted = load(None, [*LAYOUT, BASE, "model.lora_rank=16"])
    assert (adapted.optimizer.lr, adapted.model.lora_alpha, adapted.model.lora_targets) == (2e-4, 32, ["all-linear"])


def test_a_pretrained_model_without_data_is_planned_but_not_trained(capsys):
    for command in (["simulate"], ["reference"], ["train", "--dry-run"], ["data"]):
        assert main([*command, BASE, *LAYOUT]) != 0
        assert "needs data to train on" in capsys.readouterr().err
    assert main(["plan", BASE, TEACH, *LAYOUT]) == 0
    assert resolve_data(load(None, [BASE, *LAYOUT, "serve.only=true"])).data.tokenizer_hash


@pytest.mark.parametrize("settings", [[], [BASE], [BASE, TEACH]], ids=str)
def test_a_resume_that_names_nothing_else_has_the_same_data_and_recipe(settings):
    first, _ = started(CHATS, "checkpoint.url=kept", *settings)
    save(first, 2)
    second = resolve_checkpoint(resolve_data(with_absolute_paths(load_for("train", None, ["checkpoint.resume=kept"]))))
    assert (second.model, second.optimizer, second.train) == (first.model, first.optimizer, first.train)
    assert second.data.fingerprint == first.data.fingerprint and second.checkpoint.first_sample


def test_a_resume_with_longer_conversations_cuts_none():
    save(started(BASE, CHATS, *KEPT)[0], 2)
    longer = f"data.source={chats('long.jsonl', range(500, 900, 10))}"
    config = resolve_checkpoint(resolve_data(with_absolute_paths(load_for("train", None, [*KEPT, longer]))))
    found = OpenTokens(config.data, config.train)().description
    assert found.conversations.longest > 890 and found.conversations.cut == 0


def test_a_lesson_goes_on_with_its_next_sample_whatever_its_validation():
    lesson = BASE, CHATS, TEACH, *KEPT
    config, _ = started(*lesson)
    for commit, validation in ((2, chats("a.jsonl", [5, 6])), (3, chats("b.jsonl", [7])), (4, "")):
        save(config, commit)
        config, _ = started(*lesson, f"data.validation={validation}")
        assert config.checkpoint.first_sample == 8 * commit


def test_a_validated_lesson_of_an_earlier_release_keeps_its_fingerprint_and_position():
    lesson = BASE, CHATS, TEACH, *KEPT, f"data.validation={chats('a.jsonl', [5, 6])}"
    config, _ = started(*lesson)
    corpora = OpenTokens(config.data, config.train).corpora(lambda: None)
    layout = f"(1, 1, False) {config.train.seq_len} True similar"
    earlier = lesson_fingerprint([corpus.record.fingerprint for corpus in corpora], layout)
    save(replace(config, data=replace(config.data, fingerprint=earlier)), 2)
    config, found = started(*lesson)
    assert (found.fingerprint, config.checkpoint.first_sample) == (earlier, 16)


@pytest.mark.parametrize("before", ["", "a.jsonl"])
def test_pairs_do_not_begin_anew_for_another_validation(before):
    write_pairs(Path("pairs.jsonl"), 40)
    for name in "ab":
        Path(f"{name}.jsonl").write_text(json.dumps({"prompt": name, "chosen": "Paris", "rejected": "Rome"}))
    tuning = BASE, "data.source=pairs.jsonl", "train.objective=dpo", *KEPT
    save(started(*tuning, f"data.validation={before}")[0], 20)
    with pytest.raises(ConfigError, match="no longer has the reference"):
        started(*tuning, "data.validation=b.jsonl")
    assert started(*tuning, f"data.validation={before}")[0].checkpoint.first_sample
