"""The supervisor builds new shards when some die, and reports snapshots."""

from __future__ import annotations

import asyncio
import dataclasses
import threading
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, BinaryIO, cast

import numpy as np
import pytest
import torch

from actors.interface.spec import ParticipantSpec
from actors.messaging.registry import build_registry
from actors.run_events.base import RunEvent
from actors.run_events.storage import SnapshotNotSaved
from actors.shards import supervisor as supervisor_module
from actors.shards.extension import ShardCall
from actors.shards.group import BuiltStage, ShardGroup, ShardLostError
from actors.shards.operations import Answer, Operation, SnapshotFailed
from actors.shards.storage.state_saver import snapshot_folder
from actors.shards.supervisor import MAX_ERRORS, MAX_SAVING, ShardSupervisor
from actors.steps.consensus.membership_messages import Abort
from actors.steps.shared import effects, events
from actors.transport.wire.fields import MAX_TEXT
from checkpoint.format.errors import CheckpointError
from checkpoint.states.snapshot_folder import SnapshotFolder
from checkpoint.states.state_file import open_state, write_state
from orchestrator.config.loading import load
from orchestrator.run.participants.specs import initial_specs
from sharding.plan.partition import unassigned_stage
from tests.actors.transport.virtual import ready_tasks_have_run
from tests.checkpoint.states.written import BLOCK_BYTES, INVENTORY, state


class Group:
    """Shards that may die while they are built."""

    def __init__(self, *, dies: bool) -> None:
        self._dies = dies
        self.closed = self.is_released = False

    async def build(self) -> BuiltStage:
        """Build, unless the process dies first."""
        await asyncio.sleep(0)
        if self._dies:
            raise ShardLostError("lost shard 0 of ann (stage 0): its process died")
        return BuiltStage("hash", 1, 1, INVENTORY)

    def close(self) -> None:
        """End it."""
        self.closed = True

    def release(self) -> None:
        """End it, and keep its processes."""
        self.closed = self.is_released = True


@pytest.fixture
def spec() -> ParticipantSpec:
    """Any participant."""
    return initial_specs(load(None, ["run_id=supervisor", "model.vocab_size=256"]))[0]


@pytest.mark.slow
def test_shards_that_die_while_they_are_built_are_built_again(spec: ParticipantSpec) -> None:
    told: list[events.Event] = []
    failures: list[str] = []
    groups: list[Group] = []

    def make(spec: ParticipantSpec, on_lost: Callable[[str], None], number: int) -> ShardGroup:
        groups.append(Group(dies=number < 2))
        return cast(Any, groups[-1])

    async def scene() -> None:
        ready = asyncio.Event()

        def tell(event: events.Event) -> None:
            told.append(event)
            if isinstance(event, events.ShardsReady):
                ready.set()

        supervisor = ShardSupervisor(spec, make, tell, failures.append, lambda event: None)
        supervisor.start()
        async with asyncio.timeout(120):
            await ready.wait()
        supervisor.close()

    asyncio.run(scene())
    assert not failures
    assert [group.closed for group in groups] == [True, True, True]
    assert sum(isinstance(event, events.ShardsLost) for event in told) == 2


def test_shards_get_no_work_before_they_are_built(spec: ParticipantSpec) -> None:
    """A member that returns learns of changed settings while its shards start."""
    calls = []

    class Starting(Group):
        async def build(self):
            supervisor.execute(effects.Steer(()))
            supervisor.call(ShardCall(), pytest.fail)
            await ready_tasks_have_run()
            calls.append("built")
            return await super().build()

        async def submit(self, operation):
            calls.append(operation)

        call = submit

    def tell(event):
        if isinstance(event, events.ShardsReady):
            supervisor.execute(effects.Steer(()))

    async def scene():
        await supervisor.build()
        await ready_tasks_have_run()
        supervisor.close()

    supervisor = ShardSupervisor(spec, lambda *given: Starting(dies=False), tell, pytest.fail, lambda event: None)
    asyncio.run(scene())
    assert calls == ["built", effects.Steer(())]


@pytest.mark.parametrize("early", [False, True])
def test_a_stage_assigned_while_the_corpus_is_opened_is_built_once(spec: ParticipantSpec, early: bool) -> None:
    """Opening takes minutes on a machine that has to tokenise the corpus first."""
    open_now = threading.Event()

    def tokens() -> Any:
        assert open_now.wait(10)
        return SimpleNamespace(fingerprint=spec.fingerprint)

    groups: list[Group] = []

    def make(*given: Any) -> ShardGroup:
        groups.append(Group(dies=False))
        return cast(Any, groups[-1])

    async def scene() -> events.Event:
        told: asyncio.Queue[events.Event] = asyncio.Queue()
        joiner = dataclasses.replace(spec, stage=unassigned_stage(1), tokens=tokens)
        supervisor = ShardSupervisor(joiner, make, told.put_nowait, pytest.fail, lambda event: None)
        opening = asyncio.create_task(supervisor.open())
        await asyncio.sleep(0)
        if early:
            supervisor.serve(dataclasses.replace(spec, tokens=tokens))
            await ready_tasks_have_run()
        open_now.set()
        await opening
        if not early:
            supervisor.serve(dataclasses.replace(spec, tokens=tokens))
        async with asyncio.timeout(120):
            ready = await told.get()
        await ready_tasks_have_run()
        assert told.empty()
        supervisor.close()
        return ready

    assert asyncio.run(scene()) == events.ShardsReady("hash", 1, True, 1, 71)
    assert len(groups) == 1


@pytest.mark.parametrize(
    ("found", "reported"),
    [
        (SimpleNamespace(fingerprint="a"), []),
        (SimpleNamespace(fingerprint="b"), ["has data with the fingerprint b, but the run's is a"]),
        (None, []),
        (ValueError("no file"), ["cannot read the corpus: no file"]),
    ],
    ids=["the run's", "another", "none", "unreadable"],
)
def test_a_participant_compares_its_corpus(spec: ParticipantSpec, found: Any, reported: list[str]) -> None:
    said: list[str] = []

    def tokens() -> Any:
        if isinstance(found, ValueError):
            raise found
        return found

    async def scene() -> events.Event:
        told: asyncio.Queue[events.Event] = asyncio.Queue()
        make: Any = lambda *given: Group(dies=False)  # noqa: E731
        here = dataclasses.replace(spec, tokens=tokens, fingerprint="a")
        supervisor = ShardSupervisor(
            here, make, told.put_nowait, pytest.fail, lambda event: said.append(event.sentence)
        )
        async with asyncio.timeout(120):
            await supervisor.open()
            ready = await told.get()
        supervisor.close()
        return ready

    assert asyncio.run(scene()) == events.ShardsReady("hash", 1, getattr(found, "fingerprint", "") == "a", 1, 71)
    assert said == [f"{spec.name} {text}" for text in reported]


class Holder(Group):
    """Shards with a small state."""

    def __init__(self, spec: ParticipantSpec) -> None:
        super().__init__(dies=False)
        self.spec = spec
        self.seed = 6
        """Of the state's values."""

    async def build(self) -> BuiltStage:
        """Build at once."""
        return BuiltStage("hash", 1, 1, INVENTORY)

    def submit(self, operation: Operation) -> Awaitable[Answer]:
        """Save the state to the disk, or load it."""
        return self._submit(operation)

    async def _submit(self, operation: Operation) -> Answer:
        try:
            if isinstance(operation, effects.SaveSnapshot):
                snapshot_folder(self.spec).save(operation.timeline, operation.commit, self._write)
                return None
            assert isinstance(operation, effects.LoadSnapshot)
            path = snapshot_folder(self.spec).path(operation.timeline, operation.commit)
            found = {one.name: values for one, values in open_state(path).read(INVENTORY)}
        except (OSError, CheckpointError) as error:
            return SnapshotFailed(str(error))
        same = all(torch.equal(found[name], values) for name, values in state(6).items())
        return events.StateRestored(operation.commit, "saved" if same else "others")

    def _write(self, file: BinaryIO) -> None:
        values = state(self.seed)
        write_state(file, 0, INVENTORY, ((one, values[one.name]) for one in INVENTORY), BLOCK_BYTES)


async def opened(spec: ParticipantSpec, folder: Path, said: list[str]) -> tuple[ShardSupervisor, Holder, Any]:
    """A supervisor with a folder and built shards, and a queue of its events for the protocol."""
    told: asyncio.Queue[events.Event] = asyncio.Queue()
    here = dataclasses.replace(spec, folder=str(folder))
    holder = Holder(here)

    def add(event: RunEvent) -> None:
        said.append(f"{event.kind}: {event.sentence}")

    supervisor = ShardSupervisor(here, lambda *given: cast(Any, holder), told.put_nowait, said.append, add)
    await supervisor.build()
    assert await told.get() == events.SnapshotsListed(frozenset())
    assert isinstance(await told.get(), events.ShardsReady)
    return supervisor, holder, told


def kept_and_restored(spec: ParticipantSpec, folder: Path, spoil: Callable[[Path], None]) -> tuple[Any, list[str]]:
    """Save a snapshot, change its file, and load it; return the last event, and the events for the user."""
    said: list[str] = []

    async def scene() -> events.Event:
        supervisor, holder, told = await opened(spec, folder, said)
        async with asyncio.timeout(120):
            supervisor.execute(effects.SaveSnapshot(0, 10))
            assert await told.get() == events.SnapshotsListed(frozenset({(0, 10)}))
            holder.seed = 7
            (path,) = (folder / "states").iterdir()
            spoil(path)
            supervisor.execute(effects.LoadSnapshot(0, 10))
            last: events.Event = await told.get()
        supervisor.close()
        return last

    return asyncio.run(scene()), said


def test_a_snapshot_is_saved_and_restored(spec: ParticipantSpec, tmp_path: Path) -> None:
    last, said = kept_and_restored(spec, tmp_path, lambda path: None)
    assert last == events.StateRestored(10, "saved")
    assert not said


def test_a_damaged_snapshot_is_named_and_deleted(spec: ParticipantSpec, tmp_path: Path) -> None:
    def turn(path: Path) -> None:
        content = path.read_bytes()
        path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))

    last, said = kept_and_restored(spec, tmp_path, turn)
    assert last == events.SnapshotsListed(frozenset())
    assert len(said) == 1 and "commit-10.state has an index that does not match" in said[0]
    assert not list((tmp_path / "states").iterdir())


def test_a_full_disk_does_not_end_the_training(
    spec: ParticipantSpec, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*given: Any) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(SnapshotFolder, "save", full)
    said: list[str] = []

    async def scene() -> None:
        supervisor, _, told = await opened(spec, tmp_path, said)
        supervisor.execute(effects.SaveSnapshot(0, 10))
        async with asyncio.timeout(120):
            assert await told.get() == events.SnapshotsListed(frozenset())
        supervisor.close()

    asyncio.run(scene())
    assert said == ["disk: the snapshot of commit 10 of stage 0 cannot be saved: [Errno 28] No space left on device"]


class SlowDisk(Group):
    """Shards that write snapshots when the test says so."""

    def __init__(self) -> None:
        super().__init__(dies=False)
        self.writes: dict[int, asyncio.Future[Answer]] = {}

    def submit(self, operation: Operation) -> Awaitable[Answer]:
        """Begin to write."""
        assert isinstance(operation, effects.SaveSnapshot)
        written = self.writes[operation.commit] = asyncio.get_running_loop().create_future()
        return written


def test_a_slow_disk_does_not_fill_the_memory_with_snapshots(spec: ParticipantSpec, tmp_path: Path) -> None:
    said: list[RunEvent] = []

    async def scene() -> None:
        group = SlowDisk()
        here = dataclasses.replace(spec, folder=str(tmp_path))
        supervisor = ShardSupervisor(
            here, lambda *given: cast(Any, group), lambda event: None, pytest.fail, said.append
        )
        await supervisor.build()
        for commit in range(MAX_SAVING + 2):
            supervisor.execute(effects.SaveSnapshot(0, commit))
        assert list(group.writes) == list(range(MAX_SAVING))
        group.writes[0].set_result(None)
        await ready_tasks_have_run()
        supervisor.execute(effects.SaveSnapshot(0, 9))
        assert list(group.writes) == [*range(MAX_SAVING), 9]
        supervisor.close()

    asyncio.run(scene())
    reason = "earlier snapshots are still being written"
    assert said == [SnapshotNotSaved(commit, 0, reason, skipped=True) for commit in (MAX_SAVING, MAX_SAVING + 1)]


class Faulty(Group):
    """Shards whose operations raise an error of the program."""

    def submit(self, operation: Operation) -> Awaitable[Answer]:
        """Fail, but for updates."""
        return self._submit(operation)

    async def _submit(self, operation: Operation) -> Answer:
        if isinstance(operation, effects.ApplyUpdate):
            return events.Applied(operation.step, "hash")
        raise ValueError("bad shape\nsecond line")


@pytest.mark.parametrize("updates", [False, True])
def test_only_errors_without_an_update_between_them_end_the_run(
    spec: ParticipantSpec, monkeypatch: pytest.MonkeyPatch, updates: bool
) -> None:
    monkeypatch.setattr(supervisor_module, "BUILD_DELAYS_S", (0.0,))

    async def scene() -> list[events.Event]:
        told: asyncio.Queue[events.Event] = asyncio.Queue()
        make: Any = lambda *given: Faulty(dies=False)  # noqa: E731
        fail: Any = lambda reason: told.put_nowait(events.LocalFailure(reason))  # noqa: E731
        supervisor = ShardSupervisor(spec, make, told.put_nowait, fail, lambda event: None)
        supervisor.start()
        found = []
        async with asyncio.timeout(120):
            for _ in range(MAX_ERRORS + 1):
                assert isinstance(await told.get(), events.ShardsReady)
                if updates:
                    supervisor.execute(effects.ApplyUpdate(0, np.zeros(1, np.float32), 1.0))
                    assert isinstance(await told.get(), events.Applied)
                supervisor.execute(effects.Discard())
                found.append(await told.get())
        supervisor.close()
        return found

    text = f"{spec.name} (stage 0) failed: ValueError: bad shape"
    lost = events.ShardsLost(f"{text}; new shards are being built", after_error=True)
    assert asyncio.run(scene()) == [lost] * MAX_ERRORS + [lost if updates else events.LocalFailure(text)]


def test_shards_that_worked_are_replaced_without_delay(spec: ParticipantSpec, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(supervisor_module, "BUILD_DELAYS_S", (0.0, 1e6))

    async def scene() -> None:
        told: asyncio.Queue[events.Event] = asyncio.Queue()
        make: Any = lambda *given: Faulty(dies=False)  # noqa: E731
        supervisor = ShardSupervisor(spec, make, told.put_nowait, pytest.fail, lambda event: None)
        supervisor.start()
        async with asyncio.timeout(120):
            for _ in range(3):
                assert isinstance(await told.get(), events.ShardsReady)
                supervisor.execute(effects.ApplyUpdate(0, np.zeros(1, np.float32), 1.0))
                assert isinstance(await told.get(), events.Applied)
                supervisor.restart("killed")
                assert await told.get() == events.ShardsLost("killed")
        supervisor.close()

    asyncio.run(scene())


class Unbuildable(Group):
    """Shards whose build fails with a long message."""

    async def build(self) -> BuiltStage:
        """Fail."""
        raise ValueError("x" * 2 * MAX_TEXT)


def test_a_long_error_can_be_sent_to_the_other_participants(spec: ParticipantSpec) -> None:
    async def scene() -> str:
        failed: asyncio.Queue[str] = asyncio.Queue()
        make: Any = lambda *given: Unbuildable(dies=False)  # noqa: E731
        supervisor = ShardSupervisor(spec, make, pytest.fail, failed.put_nowait, lambda event: None)
        supervisor.start()
        async with asyncio.timeout(120):
            reason = await failed.get()
        supervisor.close()
        return reason

    reason = asyncio.run(scene())
    assert reason.startswith(f"{spec.name} (stage 0) failed: ValueError: xxx")
    assert build_registry().encode(Abort(reason))


def test_only_healthy_shards_are_released(spec: ParticipantSpec) -> None:
    groups: list[Any] = []

    def make(*given: Any) -> Any:
        groups.append(Group(dies=False))
        return groups[-1]

    async def scene() -> None:
        told: asyncio.Queue[events.Event] = asyncio.Queue()
        supervisor = ShardSupervisor(spec, make, told.put_nowait, pytest.fail, lambda event: None)
        await supervisor.open()
        for end in (
            lambda: supervisor.restart("the run returns to its start", is_planned=True),
            lambda: supervisor.serve(spec),
            lambda: supervisor.restart("they hang"),
        ):
            while not isinstance(await told.get(), events.ShardsReady):
                pass
            end()
        supervisor.close()

    asyncio.run(asyncio.wait_for(scene(), 60))
    assert [group.is_released for group in groups] == [True, True, False]
