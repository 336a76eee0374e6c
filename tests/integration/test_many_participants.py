"""Many participants with the NumPy model over real sockets, in one process."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from statistics import median

import pytest

from actors.interface.listen_address import ListenAddress
from actors.interface.spec import MIN_TIMEOUT_S
from actors.interface.status import RunPhase
from actors.membership.state.profile import MEMBERSHIP_PROFILES
from actors.participant.process import ParticipantProcess
from actors.transport.connections.profile import PROFILES
from actors.transport.security.identity import Owner
from sharding.plan.partition import partition
from tests.actors.transport.helpers import figure
from tests.integration.test_participant_process import quick  # noqa: F401
from tests.worlds.runtime.numpy_model import CountingTokens, base_spec, reference

STEPS, DEATH, MAX_LINKS = 20, 8, 64
SILENCE_S = 600.0


@pytest.fixture
def patient(monkeypatch):
    """All share one core, so silence means nothing. A death still shows: the machine refuses connections."""
    silences = dict.fromkeys(("silence_s", "redial_s", "connect_s", "handshake_s", "dial_s", "standby_s"), SILENCE_S)
    monkeypatch.setitem(PROFILES, "wan", replace(PROFILES["wan"], ping_s=30.0, idle_ping_s=60.0, **silences))
    silences = dict.fromkeys(("ack_timeout_s", "suspicion_s", "diverged_s"), SILENCE_S)
    gossip = replace(MEMBERSHIP_PROFILES["wan"], probe_interval_s=20.0, probe_timeout_s=2 * SILENCE_S, **silences)
    monkeypatch.setitem(MEMBERSHIP_PROFILES, "wan", gossip)
    monkeypatch.setitem(MIN_TIMEOUT_S, "wan", SILENCE_S)
    monkeypatch.setattr("actors.transport.dialer.CONNECT_S", SILENCE_S)
    monkeypatch.setattr("actors.steps.member.leader_election.LEADER_HEARTBEATS", SILENCE_S / 2)
    monkeypatch.setattr("actors.participant.process.DRIVER_LEASE_S", 1e9)
    monkeypatch.setattr("ray.util.get_node_ip_address", lambda: "127.0.0.1")


def links(process):
    """Return the peers with which it has a connection: for the protocol, and with those for gossip."""
    transport = process._runtime.transport
    data = {peer for peer, link in transport._links.items() if link.up}
    return data, data | {peer for peer, connections in transport.gossip._links.items() if connections}


@pytest.mark.slow
@pytest.mark.connected
@pytest.mark.usefixtures("quick", "patient")
@pytest.mark.parametrize(
    ("stages", "replicas"), [(4, 16), pytest.param(2, 40, marks=pytest.mark.large)], ids=["64", "80 on grids"]
)
def test_they_commit_twenty_steps_through_the_death_of_their_leader(stages, replicas, tmp_path):
    base = base_spec(stages, replicas, steps=STEPS, num_microbatches=2 * replicas, local_snapshot_interval=0)
    base = replace(
        base,
        mesh=replace(base.mesh, profile="wan"),
        address=ListenAddress("127.0.0.1"),
        tokens=lambda: CountingTokens(base),
    )
    base = replace(base, layout=replace(base.layout, rebalance=False))
    owner, processes, most = Owner.create(tmp_path / "owner"), {}, {}

    async def until(holds):
        async with asyncio.timeout(1500):
            while not holds():
                for name, one in processes.items():
                    assert not one._runtime.failure
                    most[name] = tuple(map(max, most.get(name, (0, 0)), map(len, links(one)), strict=False))
                await asyncio.sleep(1.0)

    def records():
        return next(iter(processes.values())).poll(0, 0, 0).records

    async def run():
        for number in range(stages * replicas):
            name, stage = f"n{number}", partition(base.model, stages)[number % stages]
            one = ParticipantProcess(replace(base, name=name, stage=stage, folder=str(tmp_path / name)), lambda: None)
            _, public_key, _ = await one.open()
            await one.listen(owner.issue(public_key, name, base.run_id), owner.ca_pem)
            processes[name] = one
        for one in processes.values():
            await one.start([processes[f"n{number}"].address() for number in range(3)])
        await until(lambda: len(records()) >= DEATH)
        leader = records()[-1].leader
        dead = processes.pop(leader)
        dead._runtime.cut_off(lambda *place: False, both=True)  # so that it says no goodbye
        await dead.end()
        await until(lambda: len(records()) >= STEPS)  # one without a vote fetches details only while it is polled
        await until(lambda: all(one._runtime.phase() is RunPhase.FINISHED for one in processes.values()))
        found = records(), next(iter(processes.values())).status()
        await asyncio.gather(*(one.end() for one in processes.values()))
        return leader, *found

    leader, committed, status = asyncio.run(run())
    wanted = reference(base, CountingTokens(base)).losses
    assert [record.loss for record in committed[:STEPS]] == pytest.approx(wanted, rel=1e-4)
    assert committed[-1].leader != leader
    assert (len(status.votes), len(status.non_voters)) == (9, stages * replicas - 10)
    figure(f"leaders: {[record.leader for record in committed]}")
    for what, counts in zip(("links", "with gossip"), zip(*most.values(), strict=True), strict=True):
        figure(f"{what}: median {median(counts)}, most {max(counts)}")
    assert max(data for data, _ in most.values()) <= MAX_LINKS
