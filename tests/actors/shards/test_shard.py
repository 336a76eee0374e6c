"""What a shard does for each operation, with the simulation's engine."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import numpy as np
import pytest

from actors.interface.spec import ParticipantSpec
from actors.shards.operations import SnapshotFailed
from actors.shards.shard import Shard
from actors.shards.storage.state_saver import StateWritten, fetched_state, snapshot_folder
from actors.steps.shared import effects, events
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import StoreError
from checkpoint.storage.store import Store
from sharding.plan.partition import partition
from tests.worlds.runtime.numpy_engine import NumpyEngine
from tests.worlds.runtime.numpy_model import base_spec


@pytest.fixture
def spec(tmp_path: Path) -> ParticipantSpec:
    """The first participant of two stages, with a folder and a store."""
    made = base_spec(2, 1)
    checkpoint = CheckpointConfig(url=str(tmp_path / "store"))
    stage = partition(made.model, 2)[0]
    return dataclasses.replace(made, name="ann", stage=stage, folder=str(tmp_path), checkpoint=checkpoint)


def shard(spec: ParticipantSpec, seed: int = 0) -> tuple[Shard, NumpyEngine]:
    """A shard with its engine."""
    engine = NumpyEngine(spec, seed)
    return Shard(spec, 0, engine), engine


def updated(spec: ParticipantSpec) -> tuple[Shard, NumpyEngine]:
    """A shard that holds commit 1."""
    one, engine = shard(spec)
    average = np.ones(engine.parameters_count, np.float32)
    assert one.execute(effects.ApplyUpdate(0, average, 0.5)) == events.Applied(0, engine.parameter_hash())
    return one, engine


def test_a_state_moves_from_shard_to_shard(spec: ParticipantSpec) -> None:
    one, engine = updated(spec)
    hashed, export = engine.parameter_hash(), effects.ExportState(1)
    assert one.execute(export) is None
    one.execute(effects.ApplyUpdate(1, np.ones(engine.parameters_count, np.float32), 0.5))
    written = one.finish(export)
    assert isinstance(written, StateWritten) and written.commit == 1
    Path(written.path).replace(fetched_state(spec))
    other, _ = shard(spec)
    assert other.execute(effects.LoadState(1)) == events.StateLoaded(1, hashed)
    assert not fetched_state(spec).exists()


def test_a_fetched_state_that_the_disk_has_lost_is_an_answer_and_no_error(spec: ParticipantSpec) -> None:
    one, _ = updated(spec)
    answer = one.execute(effects.LoadState(4))
    assert answer == events.StateNotLoaded(4, "fetched.state cannot be read (No such file or directory)")


def test_a_state_with_values_that_are_not_finite_is_given_to_replicas_but_is_no_snapshot(spec: ParticipantSpec) -> None:
    """A replica has to follow the run; a run that lost all of them must not return to such a state."""
    one, engine = updated(spec)
    one.execute(effects.ApplyUpdate(1, np.full(engine.parameters_count, np.inf, np.float32), 1.0))
    save, export = effects.SaveSnapshot(0, 2), effects.ExportState(2)
    one.execute(save)
    one.execute(export)
    failed = one.finish(save)
    assert isinstance(failed, SnapshotFailed) and "has values that are not finite" in failed.reason
    assert snapshot_folder(spec).saved() == frozenset()
    assert isinstance(one.finish(export), StateWritten)


def test_a_snapshot_is_of_its_moment_and_comes_back(spec: ParticipantSpec) -> None:
    one, engine = updated(spec)
    hashed, save = engine.parameter_hash(), effects.SaveSnapshot(0, 1)
    assert one.execute(save) is None
    one.execute(effects.ApplyUpdate(1, np.ones(engine.parameters_count, np.float32), 0.5))
    assert one.finish(save) is None
    other, _ = shard(spec)
    assert other.execute(effects.LoadSnapshot(0, 1)) == events.StateRestored(1, hashed)


def test_a_snapshot_that_cannot_be_used_is_an_answer_and_no_error(spec: ParticipantSpec) -> None:
    one, _ = updated(spec)
    missing = one.execute(effects.LoadSnapshot(0, 1))
    assert isinstance(missing, SnapshotFailed) and "commit-1.state cannot be loaded" in missing.reason
    save = effects.SaveSnapshot(0, 1)
    one.execute(save)
    one.finish(save)
    path = snapshot_folder(spec).path(0, 1)
    content = path.read_bytes()
    path.write_bytes(bytes([content[0] ^ 1]) + content[1:])
    damaged = one.execute(effects.LoadSnapshot(0, 1))
    assert isinstance(damaged, SnapshotFailed) and "is damaged at bytes 0 to" in damaged.reason


def test_a_part_and_a_stage_that_cannot_be_saved_name_their_checkpoint(spec: ParticipantSpec) -> None:
    here = dataclasses.replace(spec, checkpoint=CheckpointConfig(url="nonsense://x"))
    one, _ = updated(here)
    for operation in (effects.SavePart(2, 1, 0, 1), effects.FinalizeStage(2, 1, ())):
        assert one.execute(operation) is None
        answer = one.finish(operation)
        assert isinstance(answer, events.SaveFailed) and (answer.timeline, answer.commit) == (2, 1)
        assert "nonsense" in answer.reason


def test_a_part_is_written_and_its_stage_completed(spec: ParticipantSpec) -> None:
    one, _ = updated(spec)
    save = effects.SavePart(0, 1, 0, 1)
    one.execute(save)
    saved = one.finish(save)
    assert isinstance(saved, events.PartSaved) and (saved.timeline, saved.commit, saved.part) == (0, 1, 0)
    finalize = effects.FinalizeStage(0, 1, (saved.receipt,))
    assert one.execute(finalize) is None
    assert isinstance(one.finish(finalize), events.StageFinalized)


def test_a_store_that_fails_does_not_make_a_checkpoint_unusable_for_good(
    spec: ParticipantSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, _ = updated(spec)
    fetch = effects.FetchCheckpoint(0, 1, first=False)
    assert isinstance(one.execute(fetch), events.CheckpointUnusable)

    def fail(url: str) -> Store:
        raise StoreError("no answer")

    monkeypatch.setattr(Store, "open", fail)
    assert one.execute(fetch) == events.CheckpointUnusable(0, 1, "the store fails: no answer", damaged=False)
