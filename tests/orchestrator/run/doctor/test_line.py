"""`tessera doctor --reach` measures the line to a participant that admits this machine, within that one's limits."""

from __future__ import annotations

import asyncio
import json
import re
from pathlib import Path

import pytest

from actors.transport import line_tests
from actors.transport.connections.messages import LineHello
from actors.transport.line_tests import HOUR_S, TEST_S, TESTS_PER_HOUR, LineTests
from actors.transport.security.identity import Owner
from orchestrator.cli.main import main
from orchestrator.planning.machines.participants_file import read_participants
from orchestrator.run.doctor import line
from orchestrator.run.doctor.finding import Level
from orchestrator.run.doctor.greeting import Greeter
from orchestrator.run.doctor.line import LineMeter, check_line
from tests.actors.transport.gossip.gossiping import talkers
from tests.actors.transport.helpers import RUN, invite
from tests.actors.transport.virtual import virtually

TINY = ["model.hidden_size=32", "model.num_layers=2", "layout.stages=2", "layout.replicas=1", f"run_id={RUN}"]


@pytest.fixture(autouse=True)
def short_transfers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(line, "BYTES_OF_ONE", 4 << 20)
    monkeypatch.setattr(line, "BYTES_OF_SEVERAL", 4 << 20)


@pytest.mark.slow
def test_an_invited_site_gets_an_entry_that_the_planner_reads(tmp_path: Path, capsys, monkeypatch) -> None:
    monkeypatch.setattr(line, "THREAD_BYTES_PER_S", 0)  # several connections, however busy this machine is
    folder = tmp_path / "invitation"

    async def run() -> list[dict[str, str]]:
        async with talkers(tmp_path, "bob", owner=Owner.load_or_create(folder / "owner")) as (bob,):
            address = bob.address.removeprefix("tcp:")
            assert main(["invite", "--out", str(folder), "--address=127.0.0.1:1", f"--address={address}", *TINY]) == 0
            name = json.loads((folder / "roster.json").read_text())["members"][0]["name"]
            site = [f"mesh.invitation_dir={folder}", f"mesh.participants=[{name}]"]
            capsys.readouterr()
            await asyncio.to_thread(main, ["doctor", "--json", "--reach", address, *TINY, *site])
            assert bob.transport.refused.keys() <= {"tls-handshake"}, "only the look at its certificate"
            return json.loads(capsys.readouterr().out)

    finding = asyncio.run(run())[-1]
    assert finding["level"] == "ok"
    entry = re.search(r"\{(.*)\}", finding["text"])[1]
    (tmp_path / "participants.yaml").write_text(f"- {{name: lab, gpu: a100, {entry}}}")
    (planned,) = read_participants(str(tmp_path / "participants.yaml"), lambda tokens_per_s: 1.0)
    assert 0 < planned.connection.up < float("inf")
    assert 0 < planned.connection.down < float("inf")


@pytest.mark.parametrize(
    ("case", "words"),
    [("stranger", "cut off"), ("other run", "another run"), ("limited", "limits its traffic"), ("greedy", "cut off")],
)
def test_a_participant_refuses_or_ends_a_measurement(tmp_path: Path, monkeypatch, case: str, words: str) -> None:
    monkeypatch.setattr(line_tests, "TEST_BYTES", 1 << 20)
    monkeypatch.setattr(line, "BYTES_OF_ONE", 1 << 40)
    monkeypatch.setattr(line, "MIN_TRANSFER_S", line.MAX_TRANSFER_S)

    async def run() -> None:
        async with talkers(tmp_path, "bob") as (bob,):
            bob.transport.gossip.speed_tests.allowed = case != "limited"
            owner = Owner.load_or_create(tmp_path / ("other" if case == "stranger" else "owner"))
            greeter = Greeter(invite(owner, tmp_path, "ann"), "other" if case == "other run" else RUN, "ann")
            greeter.identity.ca_path.write_bytes(Owner.load(tmp_path / "owner").ca_pem)
            (finding,) = await asyncio.to_thread(list, check_line(greeter, bob.address.removeprefix("tcp:")))
            assert finding.level is Level.WARNING
            assert words in finding.text

    asyncio.run(run())


def test_measurements_are_bounded_in_number_and_in_time() -> None:
    async def run() -> None:
        tests = LineTests(RUN, lambda: True)
        hellos = [LineHello(RUN, str(number), sends=True, secret=bytes(32)) for number in range(TESTS_PER_HOUR + 1)]
        for hello in hellos[:-1]:
            assert tests.admit("ann", hello) is None
        assert tests.admit("bob", hellos[-1]).reason == "too-often"
        assert tests.admit("ann", hellos[-2]) is None
        asyncio.get_running_loop().stall(TEST_S)
        assert tests.admit("ann", hellos[-2]).reason == "too-much"
        asyncio.get_running_loop().stall(HOUR_S)
        assert tests.admit("bob", hellos[-1]) is None

    virtually(run)


@pytest.mark.parametrize(("mb_per_s", "round_trip_s", "most"), [(2.5, 0.1, 1), (29, 0.1, 32), (700, 0.001, 8)])
def test_only_a_line_that_one_connection_may_not_fill_gets_more(tmp_path: Path, mb_per_s, round_trip_s, most) -> None:
    meter = LineMeter(Greeter(invite(Owner.create(tmp_path / "owner"), tmp_path, "ann"), RUN, "ann"), "127.0.0.1:1")
    meter._round_trip_s = round_trip_s
    meter._rate = lambda connections, most_bytes, sends: connections * mb_per_s * 1e6
    assert meter.measure().up_mbps == pytest.approx(8 * most * mb_per_s)
