"""Participant processes over real TCP links, without Ray: they train, write the report without a driver, and end."""

from __future__ import annotations

import asyncio
import dataclasses
import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from actors.interface.listen_address import ListenAddress
from actors.interface.shard_needs import ShardNeeds
from actors.interface.spec import ParticipantSpec
from actors.interface.status import Event, RunPhase
from actors.participant import process, process_lifetime
from actors.participant.process import ParticipantProcess
from actors.steps.consensus.decision import Decision
from actors.transport.security.identity import Owner
from sharding.plan.partition import partition
from tests.worlds.runtime.numpy_model import CountingTokens, base_spec
from tests.worlds.runtime.numpy_shards import NumpyShardGroup

pytestmark = pytest.mark.connected

STEPS = 2


class Report:
    """A report in memory that all participants share."""

    def __init__(self) -> None:
        self.steps: set[int] = set()
        self.decisions: dict[int, Decision] = {}
        self.kinds: set[str] = set()
        self.ends: list[tuple[str, str]] = []

    def __call__(self) -> Report:
        return self

    def commit(self, record: Any) -> None:
        """Take a step."""
        self.steps.add(record.step)

    def decided(self, proven: Any) -> None:
        """Take a decision."""
        self.decisions[proven.decision.slot] = proven.decision

    def event(self, event: Event) -> None:
        """Take an event."""
        self.kinds.add(event.kind)

    def leave_events(self, events: Sequence[Event]) -> None:
        """Take events of a participant that does not write the report."""
        self.kinds |= {event.kind for event in events}

    def status(self, status: Any) -> None:
        """Take the last status."""

    def finish(self, outcome: str, failure: str = "") -> None:
        """End the report."""
        self.ends.append((outcome, failure))


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """NumPy shards, no driver from the start, and processes that end soon after the run."""

    def shards(
        spec: ParticipantSpec, room: object, rendezvous: str, on_lost: Callable[[str], None], number: int
    ) -> NumpyShardGroup:
        return NumpyShardGroup(spec, on_lost, random.Random(3), 0.01)

    monkeypatch.setattr(process, "RayShardGroup", shards)
    monkeypatch.setattr(process, "ShardRoom", lambda name, needs: mock.AsyncMock())
    monkeypatch.setattr(process, "DRIVER_LEASE_S", -1.0)
    monkeypatch.setattr(process_lifetime, "LINGER_S", 1.0)


def test_a_process_whose_driver_dies_during_the_launch_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(process, "MAX_LAUNCH_S", 0.0)
    ended: list[bool] = []
    one = ParticipantProcess(dataclasses.replace(base_spec(2, 1, steps=STEPS), name="ann"), lambda: ended.append(True))

    async def run() -> None:
        await one.open(new_run=True)
        await one.end_unless_started()

    asyncio.run(run())
    assert ended and not list(tmp_path.rglob("lock"))


@pytest.mark.slow
@pytest.mark.usefixtures("quick")
def test_participants_train_write_the_report_and_end(tmp_path: Path) -> None:
    report: Any = Report()
    base = dataclasses.replace(base_spec(2, 1, steps=STEPS), sink=report, address=ListenAddress("127.0.0.1"))
    specs = [
        dataclasses.replace(
            base, name=name, stage=partition(base.model, 2)[stage], tokens=lambda: CountingTokens(base),
            folder=str(tmp_path / name),
        )
        for stage, name in enumerate(("ann", "bob"))
    ]  # fmt: skip

    async def run() -> None:
        owner, ended = Owner.create(tmp_path / "owner"), [asyncio.Event() for _ in specs]
        processes = [ParticipantProcess(spec, end.set) for spec, end in zip(specs, ended, strict=True)]
        addresses = []
        for spec, one in zip(specs, processes, strict=True):
            assert one.poll(0, 0, 0).phase is RunPhase.STARTING and one.address() == ""
            with pytest.raises(RuntimeError, match="has not started yet"):
                one.status()
            _, public_key, certified = await one.open(new_run=True)
            assert not certified
            addresses.append(await one.listen(owner.issue(public_key, spec.name, spec.run_id), owner.ca_pem))
            assert one.address() == addresses[-1]
        for one in processes:
            await one.start(addresses)
        async with asyncio.timeout(60):
            await asyncio.gather(*(end.wait() for end in ended))
        answer = processes[0].poll(0, 0, 0)
        assert (answer.phase, answer.failure, answer.damaged_checkpoint) == (RunPhase.FINISHED, "", None)
        assert [record.step for record in answer.records] == list(range(STEPS + 1))

    asyncio.run(run())
    assert report.steps == set(range(STEPS + 1)) and "finished" in report.kinds
    assert report.ends and set(report.ends) == {("finished", "")}
    assert sorted(report.decisions) == list(range(1, STEPS + 3))
    trained = [one for one in report.decisions.values() if one.record is not None and one.record.tokens]
    assert len(trained) == STEPS and all(len(one.receipts) == 2 for one in trained)
    assert not (tmp_path / "ann" / "scratch").exists()


@pytest.mark.usefixtures("quick")
def test_a_participant_without_room_for_its_shards_says_so_and_gives_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another program has taken the GPUs of its machine while it was started."""
    full = mock.AsyncMock(needs=ShardNeeds(2, 1.0, 1.0))
    full.wait.return_value = False
    monkeypatch.setattr(process, "ShardRoom", lambda name, needs: full)
    base = base_spec(2, 1, steps=STEPS)
    spec = dataclasses.replace(
        base,
        name="ann",
        stage=partition(base.model, 2)[0],
        tokens=lambda: CountingTokens(base),
        folder=str(tmp_path),
        address=ListenAddress("127.0.0.1"),
    )

    async def run() -> None:
        owner, one = Owner.create(tmp_path / "owner"), ParticipantProcess(spec, lambda: None)
        _, public_key, _ = await one.open(new_run=True)
        address = await one.listen(owner.issue(public_key, spec.name, spec.run_id), owner.ca_pem)
        await one.start([address])
        await one._tasks[1]
        answer = one.poll(0, 0, 0)
        assert answer.phase is RunPhase.FAILED
        assert answer.failure == "ann has waited 600 s until its machine has 2 GPUs and 2 CPUs free"
        assert [event.data["needs"] for _, event in answer.events if event.kind == "room"] == ["2 GPUs and 2 CPUs"]
        await one.end()

    asyncio.run(run())


@pytest.mark.usefixtures("quick")
def test_several_devices_meet_outside_the_participants_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That folder may have no file locks."""
    base = base_spec(2, 1, steps=STEPS)
    spec = dataclasses.replace(
        base,
        name="ann",
        stage=partition(base.model, 2)[0],
        tokens=lambda: CountingTokens(base),
        folder=str(tmp_path / "ann"),
        address=ListenAddress("127.0.0.1"),
        local=dataclasses.replace(base.local, data_parallel=2),
    )

    async def run() -> Path:
        given: asyncio.Queue[str] = asyncio.Queue()

        def shards(spec: ParticipantSpec, room: object, rendezvous: str, *others: object) -> mock.Mock:
            given.put_nowait(rendezvous)
            return mock.Mock(build=asyncio.Event().wait)

        monkeypatch.setattr(process, "RayShardGroup", shards)
        owner = Owner.create(tmp_path / "owner")
        participant = ParticipantProcess(spec, lambda: None)
        _, public_key, _ = await participant.open(new_run=True)
        await participant.listen(owner.issue(public_key, spec.name, spec.run_id), owner.ca_pem)
        await participant.start([])
        folder = Path(await asyncio.wait_for(given.get(), 60)).parent
        assert await asyncio.to_thread(folder.is_dir)
        await participant.end()
        return folder

    folder = asyncio.run(run())
    assert not folder.is_relative_to(tmp_path) and not folder.exists()
