"""The links of a large run in which a tenth of the members have an address, and relay for the others."""

from __future__ import annotations

import random
from collections.abc import Mapping, Set

from actors.membership.state.profile import MEMBERSHIP_PROFILES
from benchmarks.homes.large_mesh import PUBLIC, draw_routers, needs_relay
from tests.worlds.membership.nat_world import NatWorld

# Virtual seconds in which homes leave full relays, and then those that are measured.
MOVE_S = 10.0
MEASURED_S = 10.0


def with_relays(peers: Mapping[str, Set[str]], seed: int = 1) -> dict[str, float]:
    """Run gossip beside the links of one step. The member that has most of these is a relay, too.

    Args:
        peers: member -> those with which it has exchanged a message in that step.
        seed: chooses the routers.
    """
    numbers = {peer: number for number, peer in enumerate(sorted(peers, key=lambda peer: (-len(peers[peer]), peer)))}
    routers = [PUBLIC, *draw_routers(len(numbers) - 1, random.Random(seed))]
    public = {number for number, router in enumerate(routers) if router == PUBLIC}
    pairs = sorted((numbers[one], numbers[other]) for one in peers for other in peers[one] if one < other)
    world = NatWorld(seed, len(numbers), MEMBERSHIP_PROFILES["wan"], public)
    world.work(pairs)
    links = []
    for _ in range(round(MOVE_S + MEASURED_S)):
        links.append(max(len(world.links_of(peer)) for peer in world.nodes))
        world.run(1.0)
    if suspected := world.reached["suspect"]:
        raise world.violation(f"members were suspected {suspected} times, although none has failed")
    return {
        "links_max_with_relays": max(links[round(MOVE_S) :]),
        "links_before_homes_move": links[0],
        "gossip_kb_per_relay_s": max(world.forwarded.values()) / (MOVE_S + MEASURED_S) / 1e3,
        "relayed_pairs_per_relay": sum(needs_relay(routers[one], routers[other]) for one, other in pairs) / len(public),
    }
