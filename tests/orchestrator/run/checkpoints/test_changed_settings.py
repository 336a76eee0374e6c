"""Resuming with other settings than those of the run that wrote the checkpoint: what is told, and what is refused."""

from __future__ import annotations

import dataclasses
import re
from collections import Counter
from pathlib import Path

import pytest

from actors.interface.spec import ParticipantSpec
from actors.participant.checkpoints import commit_checkpoint
from actors.run_events.base import RunEvent
from actors.run_events.resuming import SettingChanged
from checkpoint.format.names import CheckpointId
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.checkpoints.held_out import KEPT, NOT_CLEAN
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from orchestrator.run.checkpoints.store_claim import claimed_store
from orchestrator.run.participants.specs import participant_spec
from orchestrator.run.preparation.resolve import resolve_data
from tests.actors.participant.test_checkpoint_commit import receipts

BATCH = ["train.num_microbatches=4", "train.microbatch_size=2"]


@pytest.fixture
def corpus(tmp_path: Path) -> Path:
    """A corpus of numbered lines, in which no two samples are alike."""
    path = tmp_path / "numbers.txt"
    path.write_text("".join(f"{number:07d}\n" for number in range(300)))
    return path


def config(corpus: Path, *settings: str) -> RunConfig:
    """Return the config of a run of forty steps of eight samples, with a store beside its corpus."""
    folder = corpus.parent
    given = [
        "run_id=a-run",
        f"data.source={corpus}",
        f"data.cache={folder / 'cache'}",
        "train.seq_len=16",
        "train.steps=40",
        *BATCH,
    ]
    return resolve_data(
        load(
            None,
            [*given, "layout.stages=2", "layout.max_model_share=1", f"checkpoint.url={folder / 'store'}", *settings],
        )
    )


def spec(resolved: RunConfig) -> ParticipantSpec:
    return participant_spec(resolved, "amber-otter", 0, 0)


def save(resolved: RunConfig, commit: int) -> None:
    """Write a checkpoint as a participant of this run does."""
    folder, timeline = Path(resolved.checkpoint.url), resolved.checkpoint.first_timeline
    found = receipts(folder, commit, timeline, resolved.run_id)
    commit_checkpoint(spec(resolved), timeline, commit, found, {})
    (folder / "runs" / f"{resolved.run_id}.json").unlink()  # that run has ended


def resume(corpus: Path, *settings: str) -> tuple[RunConfig, list[RunEvent]]:
    """Resume from the newest checkpoint; return the config and what the user is told, without the checkpoint's name."""
    events: list[RunEvent] = []
    resolved = resolve_checkpoint(
        config(corpus, f"checkpoint.resume={corpus.parent / 'store'}", *settings), events.append
    )
    return resolved, events[1:]


def samples(resolved: RunConfig, first: int, stop: int) -> list[bytes]:
    """Return the samples of steps first .. stop - 1 in the order of training."""
    tokens = spec(resolved).tokens()
    microbatches = [(step, index) for step in range(first, stop) for index in range(resolved.train.num_microbatches)]
    return [row.tobytes() for place in microbatches for row in tokens.microbatch(*place)]


def test_the_samples_continue_after_the_batch_size_has_changed_twice(corpus: Path) -> None:
    first = config(corpus)
    save(first, 5)
    second, told = resume(corpus, "train.num_microbatches=2")
    assert [event.sentence for event in told] == [
        "resuming with train.num_microbatches=2 (was 4): a step trains on 4 samples, not 8"
    ]
    save(second, 8)
    third, _ = resume(corpus, "train.microbatch_size=6")
    assert third.checkpoint.first_sample == 5 * 8 + 3 * 4
    trained = samples(first, 0, 5) + samples(second, 5, 8) + samples(third, 8, 10)
    assert trained == samples(first, 0, 13)[: len(trained)], "the same samples in the same order"
    assert set(Counter(trained).values()) == {1}


def test_an_unchanged_run_resumes_without_a_word(corpus: Path) -> None:
    save(config(corpus), 5)
    resolved, told = resume(corpus, "layout.stages=4", "layout.replicas=1", "telemetry.progress=lines")
    assert told == []
    assert samples(resolved, 5, 7) == samples(config(corpus), 5, 7)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "sentence"),
    [
        ("optimizer.lr=0.001", r"optimizer\.lr=0\.001 \(was 0\.003\): the learning rate follows"),
        ("optimizer.name=sgd", r"optimizer\.name=sgd \(was adamw\): the optimizer begins without its averages"),
        ("optimizer.beta1=0.8", r"optimizer\.beta1=0\.8 \(was 0\.9\): the optimizer uses it from now on"),
        ("train.seed=7", r"train\.seed=7 \(was 0\): the samples come in another order"),
        ("train.steps=80", r"train\.steps=80 \(was 40\): the learning rate follows"),
        ("model.dtype=bf16", r"model\.dtype=bf16 \(was fp32\): the parameters are converted"),
        ("codec.name=transform", r"\(was dense\): with `transform` above 6x, a model depends on its boundaries"),
    ],
)
def test_a_setting_that_may_differ_is_told_with_both_values(corpus: Path, setting: str, sentence: str) -> None:
    save(config(corpus), 5)
    resolved, told = resume(corpus, setting)
    assert len(told) == 1
    assert isinstance(told[0], SettingChanged)
    assert re.search(sentence, told[0].sentence)
    assert resolved.checkpoint.first_sample == 40


def test_another_corpus_starts_at_its_beginning(corpus: Path) -> None:
    save(config(corpus), 5)
    other = corpus.with_name("other.txt")
    other.write_text("".join(f"{number:07x}\n" for number in range(300)))
    resolved, told = resume(corpus, f"data.source={other}")
    assert [event.sentence for event in told] == [
        "resuming with data.source=.../other.txt (was .../numbers.txt): the training goes on with the "
        f"first sample of this corpus; {NOT_CLEAN}"
    ]
    assert samples(resolved, 5, 6) == samples(config(other), 0, 1)
    corpus.write_text(other.read_text())
    _, told = resume(corpus)
    assert "its content has changed" in told[0].sentence


def test_validation_stays_held_out_when_the_corpus_grows(corpus: Path) -> None:
    def held_out(resolved: RunConfig) -> set[bytes]:
        tokens = spec(resolved).tokens()
        return {row.tobytes() for index in range(20) for row in tokens.validation(index)}

    resolved = config(corpus)
    first = held_out(resolved)
    for commit, added in ((5, "Before. " * 99), (10, "Earlier. " * 99), (15, "")):
        with claimed_store(resolved, print):
            folder, timeline = Path(resolved.checkpoint.url), resolved.checkpoint.first_timeline
            commit_checkpoint(spec(resolved), timeline, commit, receipts(folder, commit, timeline, "a-run"), {})
        corpus.write_text(added + corpus.read_text())
        resolved, told = resume(corpus)
        assert held_out(resolved) == first != held_out(config(corpus))
        assert [event.sentence.endswith(KEPT) for event in told] == [True] * bool(added)


@pytest.mark.parametrize(
    ("setting", "sentence"),
    [
        ("train.seq_len=8", r"train\.seq_len=8, but checkpoint t0000-c0000000005 was written with train\.seq_len=16"),
        ("model.preset=10m", r"model\.\w+=\d+, but checkpoint t0000-c0000000005 was written with model\.\w+=\d+"),
        ("model.num_layers=4", r"model\.num_layers=4, but checkpoint .* was written with model\.num_layers=8"),
        (
            "data.tokenizer=bpe",
            r"data\.tokenizer=bpe .* .* data\.tokenizer=bytes .* set data\.tokenizer=bytes\.",
        ),
    ],
)
def test_a_setting_that_must_be_equal_is_refused_with_both_values(corpus: Path, setting: str, sentence: str) -> None:
    save(config(corpus), 5)
    with pytest.raises(ConfigError, match=sentence):
        resume(corpus, setting)


def test_another_corpus_can_be_trained_with_the_tokenizer_beside_the_checkpoints(corpus: Path) -> None:
    """A tokenizer that was trained on one corpus differs from one of the same size that was trained on another."""
    own = ["data.tokenizer=bpe", "data.vocab_size=300"]
    before = config(corpus, *own)
    with claimed_store(before, pytest.fail):
        save(before, 5)
    other = corpus.with_name("other.txt")
    other.write_text("".join(f"{number:07x}, " for number in range(400)))
    file = corpus.parent / "store" / "tokenizer.json"
    with pytest.raises(ConfigError, match=rf"Token ids would change their meaning: set data\.tokenizer={file}\.$"):
        resume(corpus, f"data.source={other}", *own)
    resolved, told = resume(corpus, f"data.source={other}", f"data.tokenizer={file}")
    assert [event.setting for event in told if isinstance(event, SettingChanged)] == ["data.source"]
    assert resolved.model.vocab_size == before.model.vocab_size


def test_the_tokenizer_that_a_folder_had_before_is_kept(corpus: Path) -> None:
    folder = corpus.parent / "store"
    folder.mkdir()
    (folder / "tokenizer.json").write_text("that of another model")
    for _ in range(2):
        with claimed_store(config(corpus, "data.tokenizer=bpe", "data.vocab_size=300"), pytest.fail):
            assert "that of" not in (folder / "tokenizer.json").read_text()
    assert (folder / "tokenizer.1.json").read_text() == "that of another model"
    assert not (folder / "tokenizer.2.json").exists()


def test_the_samples_of_a_diverging_part_can_be_left_out(corpus: Path) -> None:
    first = config(corpus)
    save(first, 5)
    resolved, told = resume(corpus, "checkpoint.skip_steps=2")
    assert [event.sentence for event in told] == ["leaving out 16 samples from number 40 on (checkpoint.skip_steps)"]
    assert samples(resolved, 5, 7) == samples(first, 7, 9)
    with pytest.raises(ConfigError, match=r"checkpoint\.skip_steps=2 needs checkpoint\.resume"):
        resolve_checkpoint(config(corpus, "checkpoint.skip_steps=2"))


def test_a_checkpoint_without_the_number_of_samples_has_it_from_its_steps(corpus: Path) -> None:
    """Such checkpoints were written before the number of samples was recorded."""
    before = config(corpus)
    save(before, 5)
    store, id = Store.open(before.checkpoint.url), CheckpointId(0, 5)
    manifest = load_manifest(store, id)
    old = dataclasses.replace(manifest, data_position={"step": 5, "microbatches": 4})
    store.put(id.manifest, old.to_bytes())
    assert resume(corpus, "train.num_microbatches=2")[0].checkpoint.first_sample == 40
