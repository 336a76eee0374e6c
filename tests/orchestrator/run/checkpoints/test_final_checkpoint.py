"""The last line about checkpoints says what is in the store."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from actors.interface.status import Event
from actors.run_events.checkpoints import CheckpointElsewhere, CheckpointNotWritten
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from orchestrator.config.loading import load
from orchestrator.environment.output.console import PlainConsole
from orchestrator.run.checkpoints import final_checkpoint
from orchestrator.run.checkpoints.final_checkpoint import show_checkpoint
from tests.checkpoint.support.small_checkpoint import save, write
from tests.orchestrator.config.resolved import load_resolved

FAILED = CheckpointNotWritten(20, "no room")
NO_ROOM = Event(0.0, FAILED.kind, "amber-bear", FAILED.sentence, FAILED.fields())


def shown(url: str, capsys: pytest.CaptureFixture[str], *events: Event, finished: bool = True) -> tuple[bool, str]:
    """End a run of twenty steps; return whether all is well, and the printed line."""
    config = load(None, ["run_id=a-run", "train.steps=20", f"checkpoint.url={url}"])
    well = show_checkpoint(config, events, finished=finished, console=PlainConsole(width=500))
    return well, capsys.readouterr().out.strip()


@pytest.mark.slow
def test_the_final_checkpoint_is_verified_and_named(store_url: str, capsys: pytest.CaptureFixture[str]) -> None:
    store = Store.open(store_url)
    for commit in (10, 20):
        save(store, CheckpointId(0, commit))
    line = f"Model: {store_url}/t0000-c0000000020 (step 20, 1.48 kB, every byte verified)"
    assert shown(store_url, capsys) == (True, line)
    assert shown(store_url, capsys, NO_ROOM) == (True, line), "another participant has written it"


def test_a_missing_final_checkpoint_is_a_failure_that_names_the_last_one(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    store, missing = Store.open(str(tmp_path)), f"The final checkpoint is missing from {tmp_path}:"
    assert shown(str(tmp_path), capsys) == (False, f"{missing} it was not completed. There is none of this run.")
    save(store, CheckpointId(0, 10))
    write(store, CheckpointId(0, 20), 0, 0, "w")
    assert shown(str(tmp_path), capsys, NO_ROOM) == (
        False,
        f"{missing} no room. The last one there is of commit 10.",
    )
    well, line = shown(str(tmp_path), capsys, finished=False)
    assert well and line.startswith(f"Model: {tmp_path}/t0000-c0000000010 (step 10, ")


def test_a_damaged_final_checkpoint_does_not_count(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    save(Store.open(str(tmp_path)), CheckpointId(0, 20))
    file = next(tmp_path.glob("*/*/*.distcp"))
    file.write_bytes(bytes(file.stat().st_size))
    assert shown(str(tmp_path), capsys)[0] is False


def test_only_the_files_of_a_large_checkpoint_are_compared(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(final_checkpoint, "MAX_VERIFIED_BYTES", 1000)
    save(Store.open(str(tmp_path)), CheckpointId(0, 20))
    assert shown(str(tmp_path), capsys)[1].endswith("all files are there)")


def test_a_diverged_final_checkpoint_is_named_as_such(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    store = Store.open(str(tmp_path))
    save(store, CheckpointId(0, 10), loss=2.0)
    save(store, CheckpointId(0, 20), loss=80.0)
    well, line = shown(str(tmp_path), capsys)
    assert well and "every byte verified). It would not be resumed: " in line and "has a loss of 80" in line


def last_lines(capsys: pytest.CaptureFixture[str], *settings: str, events: Any = (), **how: Any) -> list[str]:
    config = load_resolved(None, ["run_id=a-run", "train.steps=40", *settings])
    assert show_checkpoint(config, events, console=PlainConsole(width=500), **{"finished": False, **how})
    return capsys.readouterr().out.splitlines()


def test_a_guest_says_where_the_model_is(capsys: pytest.CaptureFixture[str]) -> None:
    heard = [Event.of(CheckpointElsewhere(30), 0.0, "amber-bear")]
    assert last_lines(capsys, "mesh.joins=true", "mesh.invitation_dir=/ticket", events=heard) == [
        "The model is not kept on this machine. The run's owner has a checkpoint of step 30."
    ]


def test_a_stopped_run_says_what_is_lost_and_how_to_continue(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    save(Store.open(str(tmp_path)), CheckpointId(0, 10))
    model = f"Model: {tmp_path}/t0000-c0000000010 (step 10, 1.48 kB, every byte verified)"
    assert last_lines(capsys, f"checkpoint.url={tmp_path}", events=[NO_ROOM], last_commit=20) == [
        model,
        "Steps 11 to 20 are lost, because no room.",
        "The same command continues the training.",
    ]
    resumed = ["run_id=next", f"checkpoint.url={tmp_path / 'new'}", f"checkpoint.resume={tmp_path}"]
    assert last_lines(capsys, *resumed) == [model, "The same command continues the training."]
    moved_on = [f"checkpoint.url={tmp_path}", f"checkpoint.resume={tmp_path / 'source'}"]
    assert last_lines(capsys, *moved_on)[-1] == "The same command continues the training."
    pinned = [f"checkpoint.url={tmp_path}", f"checkpoint.resume={tmp_path}", "checkpoint.resume_commit=10"]
    assert last_lines(capsys, *pinned)[-1] == "The same command continues the training."


@pytest.mark.parametrize(("serves", "said"), [(False, "continues the training"), (True, "serves the model again")])
def test_a_host_that_is_stopped_says_what_its_command_would_do(
    serves: bool, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    config = load(None, ["run_id=a-run"])
    config = replace(config, mesh=replace(config.mesh, hosted=True), serve=replace(config.serve, only=serves))
    assert show_checkpoint(config, [], finished=False, console=PlainConsole(width=500))
    assert said in capsys.readouterr().out
