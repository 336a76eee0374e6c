"""A run over real connections whose links form on demand, and whose orders take a tree.

`TESSERA_MESH=10x4` gives it more stages and replicas.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import pytest

from actors.interface.config import MeshConfig
from actors.interface.listen_address import NOWHERE, ListenAddress
from actors.participant.process import ParticipantProcess
from actors.steps.shared.setup import StepSetup
from actors.transport.connections.profile import PROFILES
from actors.transport.security.identity import Identity, Owner, read_chain
from actors.transport.security.vouchers import Voucher, renewal_for
from sharding.plan.partition import partition, unassigned_stage
from tests.actors.transport.helpers import figure, made_days_ago
from tests.integration.test_participant_process import quick  # noqa: F401
from tests.worlds.runtime.numpy_model import CountingTokens, base_spec

STAGES, REPLICAS = map(int, os.environ.get("TESSERA_MESH", "4x2").split("x"))
BASE = replace(base_spec(STAGES, REPLICAS, steps=100_000), mesh=MeshConfig(profile="wan"))


async def until(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(300):
        while not holds():  # noqa: ASYNC110
            await asyncio.sleep(0.2)


async def listening(owner: Owner, folder: Path, stage: int | None, *, public: bool) -> ParticipantProcess:
    """Without a stage, it has an old ticket."""
    identity = Identity.load_or_create(folder)
    if stage is None:
        with made_days_ago(8):
            Voucher.issue(owner, folder.name, BASE.run_id, 10).redeem(identity, owner.ca_pem)
    else:
        identity.install(owner.issue(identity.public_key, folder.name, BASE.run_id), owner.ca_pem)
    spec = replace(
        BASE,
        name=folder.name,
        folder=str(folder),
        stage=unassigned_stage(STAGES) if stage is None else partition(BASE.model, STAGES)[stage],
        tokens=lambda: CountingTokens(BASE),
        address=ListenAddress("127.0.0.1", advertised_host="auto" if public else NOWHERE),
    )
    process = ParticipantProcess(spec, lambda: None)
    await process.open()
    await process.listen(b"", b"")
    return process


@pytest.mark.slow
@pytest.mark.usefixtures("quick")
def test_homes_train_lose_the_leader_and_renew_a_newcomer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PROFILES, BASE.profile, replace(PROFILES[BASE.profile], full_mesh=2, max_links=6))
    monkeypatch.setattr("actors.participant.process.DRIVER_LEASE_S", 1e9)
    monkeypatch.setattr("actors.interface.spec.StepSetup", partial(StepSetup, max_links=6, committee_size=3))
    owner, count = Owner.create(tmp_path / "owner"), STAGES * REPLICAS

    async def run() -> None:
        all_ = {
            f"n{n}": await listening(owner, tmp_path / f"n{n}", n % STAGES, public=n % 5 == 0) for n in range(count)
        }
        addresses = [one.address() for one in all_.values() if one.address()]
        for one in all_.values():
            await one.start(addresses)
        await until(lambda: all(one.poll(0, 2, 0).records for one in all_.values()))
        degrees = sorted(len(one.status().links) for one in all_.values())
        figure(f"links: {degrees}")
        assert degrees[0] < count - 1
        await all_.pop(all_["n0"].poll(0, 0, 0).records[-1].leader).end()
        first, new = next(iter(all_.values())), await listening(owner, tmp_path / "new", None, public=False)
        await new.start(addresses)
        await until(lambda: "new" in first.poll(0, 0, 0).records[-1].counted)
        old, now = first.ticket_credentials()["new"], datetime.now(UTC)
        first.send_renewals({"new": renewal_for(owner, old, now, 0.5)})
        await until(lambda: all(one.ticket_credentials().get("new", old) != old for one in all_.values()))
        assert read_chain(first.ticket_credentials()["new"])[1].not_valid_after_utc > now + timedelta(9)
        await asyncio.gather(*(one.end() for one in (new, *all_.values())))

    asyncio.run(run())
