"""Which checkpoint a run resumes from, and when it tries the one before."""

from __future__ import annotations

from pathlib import Path

import pytest

from actors.run_events.base import RunEvent
from actors.run_events.resuming import CheckpointSkipped, ResumedFromCheckpoint
from checkpoint.format.names import CheckpointId
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from orchestrator.config.loading import config_hash, load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.checkpoints.resume import resolve_checkpoint
from tests.checkpoint.support.small_checkpoint import save


@pytest.fixture
def store_folder(tmp_path: Path) -> Path:
    """A store with commits 10 and 20 of the first timeline and 15 of the second one."""
    store = Store.open(str(tmp_path))
    for timeline, commit in ((0, 10), (0, 20), (1, 15)):
        save(store, CheckpointId(timeline, commit))
    return tmp_path


def config(*settings: str) -> RunConfig:
    """Return the config of a run of 40 steps."""
    return load(None, ["model.vocab_size=256", "train.steps=40", *settings])


def test_the_newest_timeline_wins_over_the_newest_commit(store_folder: Path) -> None:
    events: list[RunEvent] = []
    resuming = config(f"checkpoint.resume={store_folder}", f"checkpoint.url={store_folder}")
    chosen = resolve_checkpoint(resuming, events.append).checkpoint
    assert (chosen.resume_timeline, chosen.resume_commit, chosen.first_timeline) == (1, 15, 2)
    writer = load_manifest(Store.open(str(store_folder)), CheckpointId(1, 15)).run
    assert events == [ResumedFromCheckpoint("t0001-c0000000015", 15, writer)]


def test_damaged_checkpoints_are_skipped_and_reported(store_folder: Path) -> None:
    (store_folder / "t0001-c0000000015" / "manifest.json").write_text("{}")
    events: list[RunEvent] = []
    chosen = resolve_checkpoint(config(f"checkpoint.resume={store_folder}"), events.append).checkpoint
    assert (chosen.resume_timeline, chosen.resume_commit) == (0, 20)
    assert isinstance(events[0], CheckpointSkipped) and events[0].checkpoint == "t0001-c0000000015"
    assert "manifest.json" in events[0].reason
    skip = frozenset({CheckpointId(0, 20)})
    chosen = resolve_checkpoint(config(f"checkpoint.resume={store_folder}"), events.append, skip).checkpoint
    assert (chosen.resume_timeline, chosen.resume_commit) == (0, 10)


def test_a_checkpoint_that_cannot_be_resumed_is_an_error(store_folder: Path, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="there is no checkpoint"):
        resolve_checkpoint(config(f"checkpoint.resume={tmp_path / 'elsewhere'}"))
    with pytest.raises(ConfigError, match=r"commit 15 .* Set train\.steps to more than 15"):
        resolve_checkpoint(config(f"checkpoint.resume={store_folder}", "train.steps=12"))
    for url in ("nonsense://x", "file:///proc/nothing/here"):
        with pytest.raises(ConfigError, match=r"checkpoint\.resume"):
            resolve_checkpoint(config(f"checkpoint.resume={url}"))


def test_all_participants_must_resume_from_the_same_checkpoint(store_folder: Path) -> None:
    first = resolve_checkpoint(config(f"checkpoint.resume={store_folder}"))
    other = resolve_checkpoint(config(f"checkpoint.resume={store_folder}"), skip=frozenset({CheckpointId(1, 15)}))
    assert config_hash(first) != config_hash(other)
    assert config_hash(config("checkpoint.url=/one")) == config_hash(config("checkpoint.url=/another"))
