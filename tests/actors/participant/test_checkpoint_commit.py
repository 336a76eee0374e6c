"""Whole checkpoints: the manifest, the deletion of older ones, and the events that follow."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import shutil
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from actors.interface.errors import CannotStartError
from actors.interface.spec import ParticipantSpec
from actors.participant import checkpoints as module
from actors.participant.checkpoints import RunCheckpoints, check_store, commit_checkpoint, whole_checkpoints
from actors.run_events.base import RunEvent
from actors.run_events.checkpoints import CheckpointCompleted, CheckpointsNotListed
from actors.steps.shared import effects, events
from actors.steps.shared.step_state import SavedStates
from checkpoint.catalog import catalog
from checkpoint.commit import commit, finalize_stage
from checkpoint.config import CheckpointConfig
from checkpoint.format.errors import IncompleteError, StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.load import load_manifest
from checkpoint.retention import RetentionPolicy
from checkpoint.storage.run_claims import RunClaim, write_claim
from checkpoint.storage.store import Store
from tests.actors.interface.test_spec import spec
from tests.checkpoint.support.small_checkpoint import PARTS, inventory, save, write
from tests.orchestrator.telemetry.runs import commits, participants

RECORDS = list(commits(12, participants(2, 2)))
"""Of the steps 0 to 11."""


def spec_for(folder: Path, **settings: Any) -> ParticipantSpec:
    """A participant whose run saves there."""
    found = CheckpointConfig(url=str(folder), **{"keep_last": 99, **settings})
    made = spec(checkpoint=found, config_text="train:\n  steps: 20\n")
    return dataclasses.replace(made, train=dataclasses.replace(made.train, seed=9))


def claim(here: ParticipantSpec, run: str = "", first_timeline: int = 0) -> RunClaim:
    """Return the claim that the driver of the participant's run writes."""
    return RunClaim(run or here.run_id, "driver", "", 1, 0, first_timeline, "")


def receipts(folder: Path, commit: int, timeline: int = 0, run: str = "r1") -> list[bytes]:
    """Write the run's claim and both stages of a checkpoint; return their receipts as they are sent."""
    store, id, found = Store.open(str(folder)), CheckpointId(timeline, commit), []
    write_claim(store, claim(spec(), run))
    for stage in range(2):
        parts = [write(store, id, stage, part, f"w{part}") for part in range(PARTS)]
        found.append(json.dumps(finalize_stage(store, id, stage, parts, inventory(stage)).to_json()).encode())
    return found


def committed(here: ParticipantSpec, number: int, timeline: int = 0) -> CheckpointCompleted:
    """Write and commit a checkpoint; return the event for the user."""
    folder = Path(here.checkpoint.url)
    about = {"slot": 31, "view": 4}
    return commit_checkpoint(here, timeline, number, receipts(folder, number, timeline), about)


def test_the_manifest_contains_the_position_of_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module.time, "time", lambda: 1_760_000_000.9)
    completed = committed(spec_for(tmp_path), 30, timeline=2)
    # 742 bytes of tensors a stage (720, 18 and 4) in two parts each.
    assert completed == CheckpointCompleted("t0002-c0000000030", 2 * 742, 4, 0)
    assert completed.sentence == "checkpoint t0002-c0000000030 is complete: 0.0 MB in 4 parts"
    found = load_manifest(Store.open(str(tmp_path)), CheckpointId(2, 30))
    assert (found.run, found.created, found.config) == ("r1", 1_760_000_000, "train:\n  steps: 20\n")
    assert found.data_position == {"step": 30, "samples": 30 * 6 * 4, "fingerprint": "print"}
    assert found.random == {"seed": 9}
    assert found.protocol == {"slot": 31, "view": 4}
    devices = {"local_data_parallel": 1, "local_tensor_parallel": 1}
    assert found.layout == {"stages": 2, "zero_stage": 1, **devices}
    assert [stage.stage for stage in found.stages] == [0, 1] and found.tensor_bytes == 2 * 742


@pytest.mark.slow
def test_a_participant_starts_only_where_the_store_is_that_of_the_driver(tmp_path: Path) -> None:
    here = spec_for(tmp_path / "store")
    with pytest.raises(CannotStartError, match=r"^checkpoint\.url=.*/store is another folder on .* than on the"):
        check_store(here)
    write_claim(Store.open(here.checkpoint.url), claim(here))
    check_store(here)
    (tmp_path / "file").touch()
    with pytest.raises(CannotStartError, match=r"cannot save checkpoints to .*writing .* failed"):
        check_store(spec_for(tmp_path / "file" / "below"))
    check_store(spec())


def test_a_run_whose_store_was_taken_saves_nothing_more(tmp_path: Path) -> None:
    """It was away, for example on a suspended laptop, while its training went on elsewhere."""
    here, found = spec_for(tmp_path), receipts(tmp_path, 10)
    write_claim(Store.open(str(tmp_path)), claim(here, "taker", 1))
    with pytest.raises(StoreError, match=r"^run taker has taken checkpoint\.url=.*This run saves nothing more there\."):
        commit_checkpoint(here, 0, 10, found, {})
    assert not catalog(Store.open(str(tmp_path)))[0].manifest


def test_the_event_gives_the_size_in_megabytes(tmp_path: Path) -> None:
    found = []
    for receipt, size in zip(receipts(tmp_path, 10), (1_250_000, 2_000_000), strict=True):
        found.append(json.dumps(json.loads(receipt) | {"tensor_bytes": size}).encode())
    completed = commit_checkpoint(spec_for(tmp_path), 0, 10, found, {})
    assert completed.sentence == "checkpoint t0000-c0000000010 is complete: 3.2 MB in 4 parts"


def test_checkpoints_without_a_readable_manifest_do_not_stop_the_clean_up(tmp_path: Path) -> None:
    store, here = Store.open(str(tmp_path)), spec_for(tmp_path, keep_last=1)
    write(store, CheckpointId(0, 1), 0, 0, "w")
    committed(here, 10)
    (tmp_path / CheckpointId(0, 2).folder).mkdir()
    (tmp_path / CheckpointId(0, 2).manifest).write_text("{}")
    assert committed(here, 20).deleted == 2, "commit 10, and the damaged one"


def test_older_checkpoints_are_deleted_by_the_retention_rules(tmp_path: Path) -> None:
    here = spec_for(tmp_path, keep_last=2, keep_every_n=20)
    completed = [committed(here, number) for number in (10, 20, 30, 40)]
    assert [one.deleted for one in completed] == [0, 0, 1, 0]
    assert completed[2].sentence.endswith(" in 4 parts; 1 older deleted")
    assert [one.id.commit for one in catalog(Store.open(str(tmp_path)))] == [40, 30, 20]


def test_the_retention_policy_has_the_hours_of_the_config_in_seconds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen: list[tuple[RetentionPolicy, float, set[CheckpointId]]] = []

    def watch(store: Store, policy: RetentionPolicy, now: float, busy: Any = ()) -> Any:
        seen.append((policy, now, set(busy)))
        return SimpleNamespace(removed=())

    monkeypatch.setattr("checkpoint.retention.clean_up", watch)
    monkeypatch.setattr(module.time, "time", lambda: 500.0)
    committed(spec_for(tmp_path, keep_last=4, keep_every_n=7, keep_hours=0.5), 10)
    assert seen == [(RetentionPolicy(4, 7, 1800.0), 500.0, {CheckpointId(0, 10)})]


def test_checkpoints_of_other_runs_are_kept(tmp_path: Path) -> None:
    store = Store.open(str(tmp_path))
    other = save(store, CheckpointId(0, 5))
    assert other.run == "a-run"
    here = spec_for(tmp_path, keep_last=1)
    for number in (10, 20):
        committed(here, number)
    assert [one.id.commit for one in catalog(store)] == [20, 5]


def test_a_checkpoint_is_complete_even_if_the_clean_up_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*given: Any, **more: Any) -> None:
        raise StoreError("no answer")

    monkeypatch.setattr("checkpoint.retention.clean_up", broken)
    completed = committed(spec_for(tmp_path), 10)
    assert (completed.folder, completed.clean_up_error) == ("t0000-c0000000010", "no answer")
    assert completed.sentence.endswith("; older checkpoints could not be deleted: no answer")
    assert whole_checkpoints(str(tmp_path)) == ((0, 10),)


def test_malformed_receipts_and_missing_files_are_errors(tmp_path: Path) -> None:
    here, found = spec_for(tmp_path), receipts(tmp_path, 10)
    for wrong, says in ((b"{}", "lacks"), (b"nonsense", "Expecting value")):
        with pytest.raises(ValueError, match=says):
            commit_checkpoint(here, 0, 10, [wrong], {})
    next(tmp_path.rglob("*.distcp")).unlink()
    with pytest.raises(IncompleteError):
        commit_checkpoint(here, 0, 10, found, {})
    assert whole_checkpoints(str(tmp_path)) == ()


def test_whole_checkpoints_have_all_files_and_come_newest_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert whole_checkpoints("") == () and whole_checkpoints(str(tmp_path / "none")) == ()
    here = spec_for(tmp_path)
    for number, timeline in ((20, 0), (10, 1), (30, 0)):
        committed(here, number, timeline)
    next((tmp_path / CheckpointId(0, 30).folder).rglob("*.distcp")).unlink()
    write(Store.open(str(tmp_path)), CheckpointId(2, 1), 0, 0, "w")
    assert whole_checkpoints(str(tmp_path)) == ((1, 10), (0, 20))
    monkeypatch.chdir(tmp_path)
    assert whole_checkpoints("") == (), "no folder is not the one that the process is in"


@dataclass
class Told:
    """A participant's checkpoints, its events for the protocol, and those for the user."""

    work: RunCheckpoints
    events: list[events.Event]
    reported: list[RunEvent]


def opened(here: ParticipantSpec) -> Told:
    """With a protocol in slot 31 and view 4."""
    heard: list[events.Event] = []
    reported: list[RunEvent] = []
    decision, view = SimpleNamespace(slot=31, held_before=(), assignments={}), SimpleNamespace(number=4)
    step = {"step": 11, "step_id": 32, "saved": SavedStates(), "best": None}
    context = SimpleNamespace(decision=decision, view=view, setup=SimpleNamespace(layers=None, steering=None), **step)
    participant: Any = SimpleNamespace(context=context)
    return Told(RunCheckpoints(here, participant, heard.append, reported.append, RECORDS), heard, reported)


def test_a_commit_is_reported_to_the_protocol_and_to_the_user(tmp_path: Path) -> None:
    told = opened(spec_for(tmp_path))
    asyncio.run(told.work.commit(effects.CommitCheckpoint(1, 10, tuple(receipts(tmp_path, 10, 1)))))
    assert told.events == [events.CheckpointCommitted(1, 10)]
    (completed,) = told.reported
    assert isinstance(completed, CheckpointCompleted) and completed.folder == "t0001-c0000000010"
    assert completed.kind == "checkpoint"
    assert load_manifest(Store.open(str(tmp_path)), CheckpointId(1, 10)).protocol == {
        "holdings": [],
        "slot": 31,
        "view": 4,
        "loss": RECORDS[10].loss,
    }


@pytest.mark.parametrize(
    ("receipt", "says"), [(b"{}", "the receipt of a stage lacks 'stage'"), (b"x", "Expecting value: line 1 column 1")]
)
def test_a_failed_commit_costs_only_this_checkpoint(tmp_path: Path, receipt: bytes, says: str) -> None:
    told = opened(spec_for(tmp_path))
    write_claim(Store.open(str(tmp_path)), claim(spec()))
    asyncio.run(told.work.commit(effects.CommitCheckpoint(1, 10, (receipt,))))
    ((failed,), reported) = told.events, told.reported
    assert isinstance(failed, events.SaveFailed) and (failed.timeline, failed.commit) == (1, 10)
    assert failed.reason.startswith(says) and reported == []


def test_an_error_without_a_message_is_named_by_its_type(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*given: Any, **named: object) -> None:
        raise RuntimeError

    told = opened(spec_for(tmp_path))
    monkeypatch.setattr("actors.participant.checkpoints.commit_checkpoint", broken)
    monkeypatch.setattr("actors.participant.checkpoints.recent_catalog", broken)
    asyncio.run(told.work.commit(effects.CommitCheckpoint(1, 10, ())))
    asyncio.run(told.work.list_whole())
    assert told.events == [events.SaveFailed(1, 10, "RuntimeError")]
    assert told.reported == [CheckpointsNotListed("RuntimeError")]


def test_a_list_goes_to_the_protocol_and_its_failure_to_the_user(tmp_path: Path) -> None:
    told = opened(spec_for(tmp_path))
    save(Store.open(str(tmp_path)), CheckpointId(0, 5))
    asyncio.run(told.work.list_whole())
    assert told.events == [events.CheckpointsListed(((0, 5),))] and told.reported == []
    broken = opened(spec(checkpoint=CheckpointConfig(url="nonsense://x")))
    asyncio.run(broken.work.list_whole())
    assert broken.events == []
    (failed,) = broken.reported
    assert isinstance(failed, CheckpointsNotListed) and "nonsense" in failed.reason


def test_a_second_commit_finds_the_first_manifest(tmp_path: Path) -> None:
    here, found = spec_for(tmp_path), receipts(tmp_path, 10)
    first = commit_checkpoint(here, 0, 10, found, {"slot": 1})
    assert commit_checkpoint(here, 0, 10, found, {"slot": 2}) == first
    manifest: Manifest = load_manifest(Store.open(str(tmp_path)), CheckpointId(0, 10))
    assert manifest.protocol == {"slot": 1} and commit(Store.open(str(tmp_path)), manifest) == manifest


def test_two_members_of_a_club_write_the_same_manifest(tmp_path, monkeypatch):
    found = receipts(tmp_path / "ann", 10)
    shutil.copytree(tmp_path / "ann", tmp_path / "bo")
    ann = opened(spec_for(tmp_path / "ann", keepers=2))
    bo = opened(dataclasses.replace(spec_for(tmp_path / "bo", keepers=2), config_text="name: bo\n"))
    ann.work.protocol.context.me = SimpleNamespace(stage=0)
    bo.work.protocol.context.decision.slot = 35
    monkeypatch.setattr(module.time, "time", lambda: 1_760_000_000)
    finalized = events.StageFinalized(0, 10, found[0])
    first = ann.work.with_header(finalized).receipt

    for seconds, member in enumerate((ann, bo), 1):
        monkeypatch.setattr(module.time, "time", lambda seconds=seconds: 1_760_000_000 + seconds)
        asyncio.run(member.work.commit(effects.CommitCheckpoint(0, 10, (first, found[1]))))
        assert member.events == [events.CheckpointCommitted(0, 10)]

    ours, theirs = (load_manifest(Store.open(str(tmp_path / one)), CheckpointId(0, 10)) for one in ("ann", "bo"))
    assert ours == theirs and (ours.created, ours.protocol["slot"]) == (1_760_000_000, 31)


@pytest.mark.parametrize(("keepers", "says"), [(2, "the header of the manifest"), (0, "the receipt of a stage")])
def test_a_header_that_is_malformed_or_outside_a_club_costs_only_this_checkpoint(tmp_path, keepers, says):
    first, second = receipts(tmp_path, 10)
    forged = json.dumps(json.loads(first) | {"header": {"created": "never"}}).encode()
    told = opened(spec_for(tmp_path, keepers=keepers))
    asyncio.run(told.work.commit(effects.CommitCheckpoint(0, 10, (forged, second))))
    (failed,) = told.events
    assert isinstance(failed, events.SaveFailed) and says in failed.reason
