"""Whoever has a ticket is greeted by a real participant, unless it belongs to another run or owner."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from actors.limits.config import LimitsConfig
from actors.transport.security.identity import Identity, Owner
from actors.transport.security.vouchers import Voucher
from orchestrator.cli.main import main
from orchestrator.config.run_config import RunConfig
from orchestrator.run import starting
from orchestrator.run.doctor.finding import Finding, Level
from orchestrator.run.doctor.greeting import Greeter
from tests.actors.transport.gossip.gossiping import talkers
from tests.actors.transport.helpers import RUN
from tests.orchestrator.cli.joining.test_failures import ticket


def newcomer(folder: Path, owner: Owner, run_id: str = RUN) -> Greeter:
    identity = Identity.load_or_create(folder)
    Voucher.issue(owner, "amber-otter", run_id, 9).redeem(identity, owner.ca_pem)
    return Greeter(identity, run_id, "amber-otter")


def test_a_real_participant_answers_those_with_a_ticket(tmp_path: Path) -> None:
    owner, mallory = Owner.create(tmp_path / "owner"), Owner.create(tmp_path / "mallory")

    async def greeted() -> list[Finding]:
        greeters = [
            newcomer(tmp_path / "a", owner),
            newcomer(tmp_path / "b", owner, "another-run"),
            newcomer(tmp_path / "c", mallory),
        ]
        async with talkers(tmp_path, "ann", owner=owner) as [ann]:
            address = ann.address.removeprefix("tcp:")
            return [await asyncio.to_thread(greeter.greet, address) for greeter in greeters]

    accepted, other_run, other_owner = asyncio.run(greeted())
    assert accepted.level is Level.GOOD and accepted.text.startswith("it answers after")
    assert other_run.text == other_owner.text == "another run listens there"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "advertised"),
    [
        ("mesh.listen=auto", "127.0.0.1:"),
        ("mesh.listen=127.0.0.2", "none"),  # its connections come from another host, as behind a router
        ("mesh.advertise=none", "none"),
    ],
)
def test_the_command_starts_a_participant_with_its_limits_and_an_address_that_works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], setting: str, advertised: str
) -> None:
    for module in ("orchestrator.run.doctor.reachability", "actors.transport.gossip.access_link"):
        monkeypatch.setattr(f"{module}.DIAL_BACK_S", 0.2 if advertised == "none" else 120.0)
    monkeypatch.setattr("orchestrator.run.doctor.greeting.TIMEOUT_S", 120.0)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("RAY_ADDRESS", "192.0.2.1:6379")  # so that no token for a cluster of its own is made
    monkeypatch.chdir(tmp_path)
    owner, started = Owner.create(tmp_path / "owner"), list[RunConfig]()

    def run(config: RunConfig, command_line: str, *, local: bool, console: object, watch: object) -> int:
        assert command_line.startswith("tessera join TICKET --up"), "reports are not secret"
        started.append(config)
        return 0

    monkeypatch.setattr(starting, "run", run)

    async def joined() -> int:
        async with talkers(tmp_path, "ann", owner=owner) as [ann]:
            text = ticket(tmp_path, ann.address.removeprefix("tcp:"), run_id=RUN).encode()
            limits = ["--up", "10mbit", "--gb-per-day", "50", "--gpu-share", "0.5", "data.source=none"]
            return await asyncio.to_thread(main, ["join", text, *limits, setting])

    assert asyncio.run(joined()) == 0, capsys.readouterr().err
    (config,) = started
    assert config.mesh.advertise.startswith(advertised)
    assert config.limits == LimitsConfig(up_mbps=10, gb_per_day=50, compute_share=0.5)
    assert (config.run_id, config.mesh.joins, config.mesh.participants) == (RUN, True, ["amber-otter"])
    said = capsys.readouterr().out
    assert f"Joining run {RUN} as amber-otter" in said and "Mbit/s up" in said
