"""What a participant's connection really carries, given its host, the windows of its links, and its site."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace

from actors.transport.streams.limits import (
    CORE_S_PER_GB,
    MAX_RELAYED_STREAMS,
    MAX_STREAMS,
    SERIAL_CORE_S_PER_GB,
    WINDOW_BYTES,
)
from orchestrator.planning.machines.participant import PlannedParticipant, Site
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.pipeline_simulation import BoundaryBytes

# Between stages and in averages, a participant receives as much as it sends. So each direction gets half of its host.
SERIAL_BYTES_PER_S = 1e9 / SERIAL_CORE_S_PER_GB / 2
"""What the GIL of a participant allows in each direction, however many cores it has."""
CORE_BYTES_PER_S = 1e9 / CORE_S_PER_GB / 2
"""What each free core encrypts and copies in each direction."""
RELAY_BYTES_PER_S = 1.1e9
"""What the one thread of `tessera relay` passes on for all links together, on a core of 2 GHz."""

Stages = Sequence[Sequence[PlannedParticipant]]
"""The replicas of each stage."""


def host_rate(machine: PlannedParticipant) -> float:
    """Return the most bytes/s that a participant moves in each direction, over all its links."""
    return min(SERIAL_BYTES_PER_S, machine.free_cores * CORE_BYTES_PER_S)


def within_host(connection: HomeConnection, machine: PlannedParticipant) -> HomeConnection:
    """Return a connection of a participant that is no faster than it can encrypt and copy."""
    most = host_rate(machine)
    if max(connection.up, connection.down) <= most:
        return connection
    return replace(connection, up=min(connection.up, most), down=min(connection.down, most))


def window_rate(round_trip_s: float, connections: int = MAX_STREAMS) -> float:
    """Return the most bytes/s of one link in each direction, however fast its line is."""
    return connections * WINDOW_BYTES / round_trip_s if round_trip_s else math.inf


def line_rate(machine: PlannedParticipant) -> float:
    """Return the bytes/s that a machine exchanges with its like at other sites, in its slower direction."""
    line = within_host(machine.connection, machine)
    rate = min(line.up, line.down, _links_rate(machine, [machine]))
    return min(rate, RELAY_BYTES_PER_S / 2) if _is_relayed(machine) else rate


def are_independent(machines: Sequence[PlannedParticipant]) -> bool:
    """Whether each machine's `connection` holds in any layout: no line is shared, and no window is too small."""
    if any(machine.site for machine in machines):
        return False
    longest_s = max((machine.connection.delay_s for machine in machines), default=0.0)
    fastest = max((machine.connection.up for machine in machines), default=0.0)
    return fastest <= window_rate(2 * longest_s)


@dataclass(frozen=True)
class _Flow:
    """What a machine exchanges with a group of others, for each unit of its own work."""

    peers: Sequence[PlannedParticipant]
    sent: float
    received: float


def pipeline_connections(stages: Stages, boundaries: Sequence[BoundaryBytes]) -> list[HomeConnection]:
    """Return for each replica the connection of its own with which its microbatches would take as long."""
    users = []
    for index, replicas in enumerate(stages):
        flows = []
        if index > 0:
            flows.append(_Flow(stages[index - 1], boundaries[index - 1].backward, boundaries[index - 1].forward))
        if index < len(stages) - 1:
            flows.append(_Flow(stages[index + 1], boundaries[index].forward, boundaries[index].backward))
        speed = sum(machine.flops for machine in replicas)
        users += [(machine, machine.flops / speed, flows) for machine in replicas]
    return _connections(users)


def averaging_connections(stages: Stages) -> list[HomeConnection]:
    """Return the same for the averages, which all stages take at the same time."""
    users = []
    for replicas in stages:
        for number, machine in enumerate(replicas):
            others = [*replicas[:number], *replicas[number + 1 :]]
            users.append((machine, 1.0, [_Flow(others, 1.0, 1.0)] if others else []))
    return _connections(users)


def _connections(users: Sequence[tuple[PlannedParticipant, float, Sequence[_Flow]]]) -> list[HomeConnection]:
    """Return the connections of machines, each of which comes with its share of the work and its flows."""
    leaving = [[_leaving(machine, flow) for flow in flows] for machine, _, flows in users]
    site_sent: defaultdict[Site | None, float] = defaultdict(float)
    site_received: defaultdict[Site | None, float] = defaultdict(float)
    for (machine, share, _), outside in zip(users, leaving, strict=True):
        site_sent[machine.site] += share * sum(flow.sent for flow in outside)
        site_received[machine.site] += share * sum(flow.received for flow in outside)
    relayed = (share * _relayed_bytes(machine, own) for (machine, share, _), own in zip(users, leaving, strict=True))
    relay_s = sum(relayed) / RELAY_BYTES_PER_S
    found = []
    for (machine, share, flows), outside in zip(users, leaving, strict=True):
        site = machine.site
        own = within_host(site.network if site else machine.connection, machine)
        sent = sum(flow.sent for flow in flows)
        received = sum(flow.received for flow in flows)
        if not (sent and received):
            found.append(own)
            continue
        up_s = sent / own.up
        down_s = received / own.down
        for flow in outside:
            if flow.peers:
                up_s = max(up_s, flow.sent / _links_rate(machine, flow.peers))
                down_s = max(down_s, flow.received / _links_rate(machine, flow.peers))
        if _relayed_bytes(machine, outside):
            up_s = max(up_s, relay_s / share)
            down_s = max(down_s, relay_s / share)
        delay_s = own.delay_s
        if site and any(flow.peers for flow in outside):
            up_s = max(up_s, site_sent[site] / share / site.internet.up)
            down_s = max(down_s, site_received[site] / share / site.internet.down)
            delay_s += (site.internet.delay_s - own.delay_s) * sum(flow.sent for flow in outside) / sent
        found.append(replace(own, up=sent / up_s, down=received / down_s, delay_s=delay_s))
    return found


def _relayed_bytes(machine: PlannedParticipant, outside: Sequence[_Flow]) -> float:
    """Return what a machine sends through the relay."""
    return sum(flow.sent for flow in outside if flow.peers and _is_relayed(machine, *flow.peers))


def _is_relayed(*ends: PlannedParticipant) -> bool:
    return any(machine.site and machine.site.is_relayed for machine in ends)


def _links_rate(machine: PlannedParticipant, peers: Sequence[PlannedParticipant]) -> float:
    """Return what the windows allow to all these peers together. Each gets an equal part, so the worst link decides."""
    round_trip_s = machine.connection.delay_s + max(peer.connection.delay_s for peer in peers)
    return len(peers) * window_rate(round_trip_s, MAX_RELAYED_STREAMS if _is_relayed(machine, *peers) else MAX_STREAMS)


def _leaving(machine: PlannedParticipant, flow: _Flow) -> _Flow:
    """Return the part of a flow that leaves a machine's site. Microbatches are routed by speed, and not by site."""
    if machine.site is None:
        return flow
    outside = [peer for peer in flow.peers if peer.site != machine.site]
    share = sum(peer.flops for peer in outside) / sum(peer.flops for peer in flow.peers)
    return _Flow(outside, share * flow.sent, share * flow.received)
