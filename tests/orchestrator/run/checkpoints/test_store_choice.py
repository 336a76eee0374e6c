"""No run overwrites the model of another, and the same command continues a stopped one."""

from __future__ import annotations

from pathlib import Path

import pytest

from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from orchestrator.config.loading import as_yaml, load
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.run.checkpoints import store_claim
from orchestrator.run.checkpoints.store_choice import with_store
from tests.checkpoint.support.small_checkpoint import save
from tests.hub import loadable


def start(folder: Path, *settings: str) -> RunConfig:
    given = [f"telemetry.output={folder}", "train.steps=20", "model.vocab_size=256", "run_id=new", *settings]
    return with_store(load(str(RUN_CONFIGS / "quickstart.yaml"), given), print)


def train(config: RunConfig, commit: int) -> None:
    save(Store.open(config.checkpoint.url), CheckpointId(0, commit), config=as_yaml(config, for_sharing=True))


@pytest.mark.parametrize("path", sorted(RUN_CONFIGS.glob("*.yaml")), ids=lambda path: path.name)
def test_shipped_configs_keep_their_model(path: Path, tmp_path: Path) -> None:
    config = with_store(load(loadable(path), [f"telemetry.output={tmp_path}"]), print)
    assert Path(config.checkpoint.url).parent == tmp_path / "models"


def test_the_same_command_continues_a_stopped_training_and_begins_another_after_its_end(tmp_path: Path) -> None:
    first = start(tmp_path)
    url = first.checkpoint.url
    train(first, 7)
    beside = ["telemetry.progress=lines", "consensus.check_share=0.02", "serve.while_training=true"]
    again = start(tmp_path, "run_id=again", *beside).checkpoint
    assert (again.url, again.resume) == (url, url)
    for other in ("optimizer.lr=0.1", "emulate.up_mbps=1", "faults=[kill leader at step 5]"):
        chosen = start(tmp_path, other).checkpoint
        assert not chosen.url.startswith(url) and not chosen.resume
    train(first, 20)
    second = start(tmp_path)
    assert (second.checkpoint.url, second.checkpoint.resume) == (f"{url}-2", "")
    train(second, 3)
    assert start(tmp_path).checkpoint.resume == f"{url}-2"


def test_a_training_that_is_under_way_keeps_its_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    first = start(tmp_path, "run_id=first")
    monkeypatch.setattr(store_claim, "is_under_way", lambda run: run == "first")
    with store_claim.claimed_store(first, print):
        train(first, 7)
        second = start(tmp_path).checkpoint
    assert (second.url, second.resume) == (f"{first.checkpoint.url}-2", "")


def test_a_folder_that_the_user_names_is_continued_only_with_the_same_settings(tmp_path: Path) -> None:
    named = f"checkpoint.url={tmp_path / 'kept'}"
    train(start(tmp_path, named), 7)
    assert start(tmp_path, named).checkpoint.resume == str(tmp_path / "kept")
    assert start(tmp_path, named, "optimizer.lr=0.1").checkpoint.resume == ""
