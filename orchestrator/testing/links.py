"""Sets the link speeds and compute speeds of a simulated world (`world.py`) from a run's config.

The section `emulate` gives each participant's delay, bandwidth and tokens per second. A *shared site* puts several
participants behind one connection. `patience_s` derives how long a commit may take before the run counts as stuck.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from actors.interface.role import role_of
from actors.interface.spec import ParticipantSpec, stage_bytes
from orchestrator.config.run_config import ConfigError
from orchestrator.testing.network import Quality
from orchestrator.testing.world import VirtualWorld
from sharding.plan.partition import whole_stage

COMPUTE_S = 0.5
"""The time of a microbatch at one stage, forward and backward, without `emulate.tokens_per_s`. With less, a short
run would end before a killed participant is back."""
LAN = Quality(delay_s=0.001, jitter_s=0.001)
"""A link without `emulate`. Emulated delays come on top."""
BYTES_PER_MBIT = 125_000
MIN_PATIENCE_S = 300.0
"""Longer than any repair by the protocols takes on fast links."""
SPARE_ROUNDS = 4
"""A round may be repeated after a fault, and states have to be fetched."""


@dataclass(frozen=True)
class SharedSite:
    """Participants that share one connection to the internet, in the place of their own. A rate of 0 is unlimited."""

    participants: tuple[str, ...]
    up_mbps: float
    down_mbps: float


def shared_sites(given: object, founders: Sequence[ParticipantSpec]) -> list[SharedSite]:
    """Return the sites that the entry `sites` of a user's links describes. Raises ConfigError."""
    if not isinstance(given, list | tuple) or not all(isinstance(entry, Mapping) for entry in given):
        raise ConfigError(f"Sites are a list such as [{{'who': ['stage-0'], 'down_mbps': 100}}], but not {given!r}.")
    sites: list[SharedSite] = []
    for number, entry in enumerate(given):
        key = f"sites[{number}]"
        if unknown := [name for name in entry if name not in ("who", "up_mbps", "down_mbps")]:
            raise ConfigError(f"{key} has {unknown[0]!r}, but a site has only who, up_mbps and down_mbps.")
        rates = [entry.get(name, 0.0) for name in ("up_mbps", "down_mbps")]
        if wrong := [rate for rate in rates if type(rate) not in (int, float) or not rate >= 0]:
            raise ConfigError(f"The rates of {key} are Mbit/s from 0 on, but not {wrong[0]!r}.")
        names = _meant(entry.get("who"), founders, key)
        if twice := [name for site in sites for name in site.participants if name in names]:
            raise ConfigError(f"{key}.who includes {twice[0]}, which is already in another site.")
        sites.append(SharedSite(names, *rates))
    return sites


def _meant(who: object, founders: Sequence[ParticipantSpec], key: str) -> tuple[str, ...]:
    """Return the names of the participants that a word, or a list of words, stands for."""
    meanings: dict[str, list[str]] = {}
    for spec in founders:
        stage = f"stage-{spec.stage.index}"
        for word in (spec.name, stage, f"{stage}/{spec.replica}", *role_of(spec).names):
            meanings.setdefault(word, []).append(spec.name)
    words = who if isinstance(who, list | tuple) and who else [who]
    if unknown := [word for word in words if not isinstance(word, str) or word not in meanings]:
        raise ConfigError(
            f"{key}.who={unknown[0]} is none of the run's first participants. Use a name, a stage such as stage-0, "
            "or a replica such as stage-0/0."
        )
    return tuple(dict.fromkeys(name for word in words for name in meanings[str(word)]))


def share(world: VirtualWorld, sites: Sequence[SharedSite]) -> None:
    """Put homes into their sites, before `connect`."""
    for shared in sites:
        site = world.network.add_site("shared", _bytes_per_s(shared.up_mbps), _bytes_per_s(shared.down_mbps))
        for name in shared.participants:
            world.network.place(world.named(name).peer, site)


def connect(world: VirtualWorld) -> None:
    """Give all homes the links and the speed of their specs. Call it again after a home is added."""
    for home in world.homes.values():
        emulate = home.spec.emulate
        quality = Quality(LAN.delay_s + emulate.delay_ms / 1000, LAN.jitter_s + emulate.jitter_ms / 1000)
        for other in world.homes:
            world.network.set_pair(home.peer, other, quality)
        if (emulate.up_mbps or emulate.down_mbps) and home.peer not in world.network.sites:
            site = world.network.add_site(home.name, _bytes_per_s(emulate.up_mbps), _bytes_per_s(emulate.down_mbps))
            world.network.place(home.peer, site)
        world.speeds[home.name] = COMPUTE_S / _microbatch_s(home.spec)


def _bytes_per_s(mbps: float) -> float:
    return mbps * BYTES_PER_MBIT or math.inf


def patience_s(specs: Sequence[ParticipantSpec], sites: Sequence[SharedSite] = ()) -> float:
    """Return the time without a commit after which a run counts as stuck.

    It assumes the worst: the slowest participant computes every stage of every microbatch, over the slowest link.
    """
    spec = specs[0]
    train = spec.train
    rates = [
        rate for participant in specs for rate in (participant.emulate.up_mbps, participant.emulate.down_mbps) if rate
    ]
    rates += [rate / len(site.participants) for site in sites for rate in (site.up_mbps, site.down_mbps) if rate]
    bytes_per_s = min(rates, default=math.inf) * BYTES_PER_MBIT
    delay_s = max(participant.emulate.delay_ms + participant.emulate.jitter_ms for participant in specs) / 1000
    boundary_bytes = 2 * 4 * train.microbatch_size * train.seq_len * spec.model.hidden_size  # both ways, in fp32
    stage_s = max(map(_microbatch_s, specs)) + boundary_bytes / bytes_per_s + 2 * delay_s
    microbatches = spec.averaging.interval * train.num_microbatches + train.validation_microbatches
    state_s = stage_bytes(spec.model, whole_stage(spec.model)) / bytes_per_s
    return MIN_PATIENCE_S + SPARE_ROUNDS * (microbatches * spec.layout.stages * stage_s + state_s)


def _microbatch_s(spec: ParticipantSpec) -> float:
    speed = spec.emulate.tokens_per_s
    return spec.train.microbatch_size * spec.train.seq_len / speed if speed else COMPUTE_S
