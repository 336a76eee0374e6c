"""What a run validates or evaluates on is never trained on."""

from __future__ import annotations

import json
import os
import shutil
from dataclasses import replace
from pathlib import Path

import fsspec
import numpy as np
import pytest

from benchmarks.preference.pairs import write_pairs
from orchestrator.artifacts.saved.places import remember_places
from orchestrator.cli.main import main
from orchestrator.config.loading import config_hash, load
from orchestrator.config.paths import with_absolute_paths
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.checkpoints.store_choice import with_store
from orchestrator.run.participants.run_settings import shared_settings_of
from orchestrator.run.preparation import resolve
from orchestrator.run.preparation.continued_config import load_for
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.tickets.invitations import write_invitation
from tests.orchestrator.data.stored.conftest import folder as folder
from tests.orchestrator.data.stored.corpora import CHATS, TEXTS, configured, write_rows
from tests.orchestrator.run.checkpoints import test_changed_settings as runs

HELD = [{"text": f"Unseen {number}: " + "a secret sentence. " * 5} for number in range(30)]
INSIDE = "data.validation=texts/held.jsonl"


@pytest.fixture(autouse=True)
def texts(folder) -> None:
    Path("texts").mkdir()
    write_rows("texts/a.jsonl", TEXTS)
    write_rows("texts/held.jsonl", HELD)


def documents(*settings: str) -> list[int]:
    """Return the number of documents of each source, and last of the validation."""
    config = resolve_data(configured(*settings))
    return [corpus.record.documents for corpus in OpenTokens(config.data, config.train).corpora(lambda: None)]


@pytest.mark.parametrize("source", ["texts", "texts/*.jsonl", "**/*.jsonl", "linked"])
@pytest.mark.parametrize("validation", ["texts/held.jsonl", "./texts/../texts/h*", "linked/held.jsonl"])
def test_a_validation_file_among_the_sources_is_left_out_by_any_spelling(source, validation) -> None:
    Path("linked").symlink_to("texts")
    assert documents(f"data.source={source}", f"data.validation={validation}") == [200, 30]


@pytest.mark.parametrize("make", [os.link, os.symlink, shutil.copy])
def test_a_link_or_a_copy_of_the_validation_gives_the_data_of_a_folder_without_it(make) -> None:
    Path("texts/held.jsonl").rename("outside.jsonl")
    settings = "data.source=texts", "data.validation=outside.jsonl", "data.tokenizer=bpe", "data.vocab_size=300"
    without = resolve_data(configured(*settings)).data.fingerprint
    make(Path("outside.jsonl").absolute(), "texts/b.jsonl")
    assert resolve_data(configured(*settings)).data.fingerprint == without


def test_a_validation_folder_is_left_out_of_each_source_of_a_mix() -> None:
    Path("texts/unseen").mkdir()
    Path("texts/held.jsonl").rename("texts/unseen/held.jsonl")
    write_rows("more.jsonl", [{"body": row["text"]} for row in (*TEXTS[:50], *HELD[:3])])
    mix = "data.mix=[{source: texts}, {source: more.jsonl, field: body}]"
    assert documents(mix, "data.validation=texts/unseen") == [200, 50, 30]


def test_a_validation_file_at_a_url_is_left_out(tmp_path) -> None:
    url = f"memory://{tmp_path.name}"
    fsspec.filesystem("memory").put("texts", url, recursive=True)
    assert documents(f"data.source={url}", f"data.validation={url}/held.jsonl") == [200, 30]


def test_a_file_of_token_ids_is_left_out() -> None:
    Path("ids").mkdir()
    for number in range(3):
        np.random.default_rng(number).integers(0, 999, 1000).astype("<u2").tofile(f"ids/part_{number}.bin")
    config = resolve_data(load(None, ["data.source=ids", "data.validation=ids/part_0.bin", "model.vocab_size=1000"]))
    assert OpenTokens(config.data, config.train)().description.tokens == 2000


def test_a_copy_of_a_conversation_with_a_further_key_is_left_out() -> None:
    turns = [{"role": "user", "content": "What is 1 + 1?", "id": 7}, {"role": "assistant", "content": "It is 2."}]
    held = write_rows("held.jsonl", [{"messages": turns}])
    assert documents(f"data.source={write_rows('chats.jsonl', CHATS)}", f"data.validation={held}") == [199, 1]


def test_a_pair_is_left_out_whole() -> None:
    write_pairs(Path("pairs.jsonl"), 20)
    Path("held.jsonl").write_text("".join(Path("pairs.jsonl").read_text().splitlines(keepends=True)[:4]))
    settings = "train.objective=dpo", "train.seq_len=auto", "data.validation=held.jsonl"
    assert documents("data.source=pairs.jsonl", *settings) == [32, 8]


def test_ordinary_and_replayed_conversations_leave_the_validation_out() -> None:
    names = [
        write_rows(f"{name}.jsonl", CHATS[at : at + 20] + CHATS[-5:]) for at, name in ((0, "a"), (20, "b"), (40, "c"))
    ]
    held = write_rows("held.jsonl", CHATS[-5:])
    config = resolve_data(configured(f"data.source={names[0]}", f"data.validation={held}"))
    data = replace(config.data, ordinary=[names[1]], replay=names[2])
    assert [one.record.documents for one in OpenTokens(data, config.train).corpora(lambda: None)] == [20, 20, 20, 5]


@pytest.mark.parametrize("task", ["texts/held.jsonl", "task.yaml"])
def test_the_files_of_evaluations_are_left_out_and_no_ticket_names_them(task) -> None:
    files = {"train": "texts/a.jsonl", "test": "texts/held.jsonl"}
    Path("task.yaml").write_text(json.dumps({"test_split": "test", "dataset_kwargs": {"data_files": files}}))
    settings = "data.source=texts", f"telemetry.eval_tasks=[hellaswag, {task}]"
    assert documents(*settings) == [200]
    assert "held.jsonl" not in str(shared_settings_of(resolve_data(configured(*settings))))


@pytest.mark.parametrize("validation", ["texts/held.jsonl", "texts", "copy.jsonl"])
def test_a_source_that_is_all_held_out_is_refused(validation) -> None:
    shutil.copy("texts/held.jsonl", "copy.jsonl")
    with pytest.raises(ValueError, match="held-out text is never trained on"):
        documents("data.source=texts/held.jsonl", f"data.validation={validation}")


def test_a_validation_that_cannot_be_left_out_is_refused() -> None:
    book = " ".join(map(str, range(3000)))
    Path("book.txt").write_text(book)
    Path("end.txt").write_text(book[-2000:])
    assert main(["tokenize", "texts", "shards"]) == 0
    for source, validation in (("book.txt", "end.txt"), ("shards", "texts/held.jsonl")):
        with pytest.raises(ValueError, match="must not be trained on"):
            documents(f"data.source={source}", f"data.validation={validation}")
    assert main(["tokenize", "texts", "clean", INSIDE]) == 0
    assert documents("data.source=clean", INSIDE) == [200, 30]


@pytest.mark.parametrize("is_earlier_release", [False, True])
@pytest.mark.parametrize("validation", [INSIDE, "data.validation=other.jsonl"])
def test_a_resumed_run_keeps_its_tokens_and_its_position(monkeypatch, is_earlier_release, validation) -> None:
    corpus = Path("texts").absolute()
    write_rows("other.jsonl", [{"text": "Something else entirely. " * 9}])
    with monkeypatch.context() as patch:
        if is_earlier_release:
            patch.setattr(resolve, "with_left_out", lambda config, *_: config)
            patch.setattr(resolve, "overlap_lines", lambda *_, has_begun: [])
        first = runs.config(corpus, INSIDE.replace("texts", str(corpus)))
    remember_places(first)
    runs.save(first, 6)
    second, _ = runs.resume(corpus, validation)
    assert second.checkpoint.first_sample == 48 and runs.samples(second, 6, 9) == runs.samples(first, 6, 9)


def test_a_repeated_command_of_an_earlier_release_continues_on_the_same_tokens(monkeypatch) -> None:
    command = ["run_id=a-run", "data.source=texts", INSIDE, "checkpoint.url=kept", "layout.stages=2"]

    def started():
        return with_store(resolve_data(with_absolute_paths(load_for("simulate", None, command))), print)

    with monkeypatch.context() as patch:
        patch.setattr(resolve, "with_left_out", lambda config, *_: config)
        patch.setattr(resolve, "overlap_lines", lambda *_, has_begun: [])
        first = started()
    runs.save(replace(first, checkpoint=replace(first.checkpoint, has_former_defaults=True)), 6)
    second = started()
    assert second.checkpoint.resume and second.data.fingerprint == first.data.fingerprint


def test_a_site_keeps_the_tokens_of_an_earlier_releases_invitation(monkeypatch) -> None:
    corpus = Path("texts").absolute()
    with monkeypatch.context() as patch:
        patch.setattr(resolve, "with_left_out", lambda config, *_: config)
        patch.setattr(resolve, "overlap_lines", lambda *_, has_begun: [])
        owner = runs.config(corpus, INSIDE, "layout.replicas=1")
    write_invitation(owner, Path("invitation"), ["127.0.0.1:47001", "127.0.0.1:47002"])
    site = runs.config(corpus, INSIDE, "layout.replicas=1", "mesh.invitation_dir=invitation")
    assert config_hash(site) == config_hash(owner)
