"""Connections and relay load in meshes of thousands of homes: in virtual time, and as a graph.

Hole punching fails for 30 % of the pairs that try it (arXiv 2510.27500). The shares of routers are chosen to give that;
the share of public addresses is an assumption.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import combinations, pairwise

from actors.membership.state.profile import MEMBERSHIP_PROFILES
from actors.transport.connections.profile import LinkProfile
from actors.transport.overlay.kept_links import overlay_of
from benchmarks.testbed.netlab.nat import FULL_CONE, PORT_RESTRICTED, SYMMETRIC
from tests.worlds.membership.nat_world import NatWorld

PUBLIC = ""
SHARES = {PUBLIC: 0.10, FULL_CONE: 0.10, PORT_RESTRICTED: 0.63, SYMMETRIC: 0.17}
QUIET_S = 30.0
SETTLE_S = 600.0
DEAD_SHARE = 0.1
"""Of the relays, which lose power at the same moment."""
STAGES = 32


def needs_relay(one: str, other: str) -> bool:
    """Whether two kinds of routers allow no direct connection; see the table in docs/internals/paths.md."""
    return SYMMETRIC in (one, other) and {one, other} <= {SYMMETRIC, PORT_RESTRICTED}


def draw_routers(members: int, rng: random.Random) -> list[str]:
    """Return the kind of router of each member."""
    return rng.choices(list(SHARES), list(SHARES.values()), k=members)


def simulated_mesh(members: int, seed: int) -> dict[str, float]:
    """Run the membership protocol, first undisturbed and then through the death of relays."""
    rng = random.Random(seed)
    public = {number for number, kind in enumerate(draw_routers(members, rng)) if kind == PUBLIC}
    world = NatWorld(seed, members, MEMBERSHIP_PROFILES["wan"], public)
    world.run(QUIET_S)
    homes = world.nodes.keys() - world.public
    figures = {
        "home_degree_max": max(len(world.neighbours[home]) for home in homes),
        "relay_degree_max": max(len(world.links_of(relay)) for relay in world.public),
        "relay_dials_per_s_max": max(world.dialled[relay] for relay in world.public) / QUIET_S,
        "relay_gossip_bytes_per_s_max": max(world.forwarded.values()) / QUIET_S,
    }
    for relay in rng.sample(sorted(world.public), max(1, round(DEAD_SHARE * len(public)))):
        world.crash(world.nodes[relay], machine=True)
    figures["views_equal_after_s"] = world.settle(SETTLE_S)
    world.run(QUIET_S)
    return figures | {
        "false_deaths": len(world.falsely_dead),
        "isolated": sum(not world.relays_of(home) for home in homes),
    }


def mesh_graph(members: int, seed: int) -> dict[str, float]:
    """Count permanent links, and those of a step in which each member has one partner in each neighbouring stage."""
    rng = random.Random(seed)
    routers = {rng.randbytes(32).hex(): kind for kind in draw_routers(members, rng)}
    public = frozenset(peer for peer, kind in routers.items() if kind == PUBLIC)
    overlay = overlay_of(public, members, LinkProfile.max_links, str)
    links = {frozenset((peer, relay)) for peer in routers for relay in overlay.relays_of(peer)}
    degrees = Counter(peer for link in links for peer in link)
    homes = [peer for peer in routers if peer not in overlay.public]
    stages = [list(routers)[stage::STAGES] for stage in range(STAGES)]
    pipeline = [pair for one, other in pairwise(stages) for pair in zip(one, other, strict=False)]
    averaging = [pair for stage in stages for pair in combinations(stage, 2)]
    between_homes = [needs_relay(routers[one], routers[other]) for one, other in pairwise(homes)]
    return {
        "home_degree_max": max(degrees[home] for home in homes),
        "relay_degree_max": max(degrees[relay] for relay in overlay.public),
        "isolated": sum(not degrees[peer] for peer in routers),
        "relayed_pairs_share": sum(between_homes) / len(between_homes),
        "working_degree": len(stages[0]) + 2,  # the other replicas, two partners and the leader
        "pipeline_links_per_relay": _relayed(pipeline, routers) / len(overlay.public),
        "averaging_links_per_relay": _relayed(averaging, routers) / len(overlay.public),
    }


def _relayed(pairs: Sequence[tuple[str, str]], routers: Mapping[str, str]) -> int:
    return sum(needs_relay(routers[one], routers[other]) for one, other in pairs)


def large_meshes(seed: int) -> dict[str, float]:
    """Return the figures of 1,000 and 10,000 members."""
    parts = {"world_1000": simulated_mesh(1000, seed)} | {f"graph_{n}": mesh_graph(n, seed) for n in (1000, 10_000)}
    return {f"{part}_{name}": value for part, figures in parts.items() for name, value in figures.items()}
