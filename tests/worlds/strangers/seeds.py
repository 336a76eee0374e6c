"""Seeded open runs.

    python -m tests.worlds.strangers.seeds [--seeds N] [--first K] [--jobs J] [--contributors C]

Three fifths of the contributors are one person. Each world draws that person's attacks, the owner's changes, a batch of
garbage, mishaps of single machines, restarts of founders, and a contributor with one bug of `faulty/`.
Most worlds have flowing rounds and holders, and
with them unequal homes, unequal downlinks, sites, a codec that learns, wrong sums and outages of the lab.
Beside the invariants of every run, `audit` says what must hold.
"""

from __future__ import annotations

import math
import random
import sys
import tempfile
from collections import Counter
from dataclasses import replace
from functools import partial
from typing import Any

from actors.interface.spec import ParticipantSpec
from actors.steps.shared.setup import ConsensusConfig
from checkpoint.config import CheckpointConfig
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.home import Home
from orchestrator.testing.network import Quality
from orchestrator.testing.world import SHM
from sharding.config import AveragingConfig
from tests.worlds.faulty.sender import FaultySender
from tests.worlds.runtime.faults import begin
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.seeds import parser, run_seeds
from tests.worlds.strangers.audit import OpenAudit
from tests.worlds.strangers.forgeries import FORGERIES, forge
from tests.worlds.strangers.mishaps import (
    OF_CROWDS,
    OF_HOLDERS,
    OF_HOMES,
    OF_LINKS,
    OF_PARTS,
    drawn_bug,
    give_bug,
    reboot,
)
from tests.worlds.strangers.sybil import ATTACKS, LEAVING
from tests.worlds.strangers.world import OpenWorld

STEPS = 24
ROUGH_STEPS = 48
"""A world with mishaps has enough rounds for a member to be suspended, and to work again."""
KINDS = {(True, 2): 7, (True, 0): 1, (False, 2): 1, (False, 0): 1}
"""(Whether rounds flow, holders of each open stage) -> how many of ten worlds are of this kind."""
ROUNDED_SHARE = 0.2
"""The share of the flowing worlds whose averages have two bits. The others are compared with an exact mean."""
DOWN_BYTES_PER_S = (5e4, 2e5, 1e6, math.inf)
"""The downlinks of homes. A site's machines share a link of four times such a rate."""
SETTLE_S = 4000.0
STEP_S = 1500.0
"""The time in which a world has to reach the step of its next event."""


def open_spec(
    stages: int,
    replicas: int,
    store: str,
    *,
    interval: int = 1,
    microbatches: int = 6,
    flowing: bool = False,
    holders: int = 0,
) -> ParticipantSpec:
    """Return an open run that reserves its last stage, as the shipped configs do."""
    spec = base_spec(
        stages,
        replicas,
        steps=ROUGH_STEPS if flowing or holders else STEPS,
        num_microbatches=microbatches,
        validate_every=12 if flowing else 0,
        local_snapshot_interval=4,
        on_stage_lost="rollback",
        max_spike_rollbacks=2,
    )
    return replace(
        spec,
        layout=replace(spec.layout, reserved_stages=[-1], guests_choose_stage=True, holders=holders),
        optimizer=replace(spec.optimizer, lr=0.1, momentum=0.5),
        averaging=AveragingConfig(interval, growth=0, flowing=flowing),
        consensus=ConsensusConfig(check_share=0.02),
        checkpoint=CheckpointConfig(url=store, interval=6),
    )


def drawn_change(rng: random.Random, spec: ParticipantSpec) -> dict[str, Any]:
    """Return what the owner sets."""
    size = spec.train.num_microbatches
    longer = max(0, spec.train.steps - STEPS)
    changes: list[dict[str, Any]] = [
        {"optimizer.lr": rng.choice([0.02, 0.05])},
        {"optimizer.schedule": "wsd", "optimizer.decay_start": "+0", "train.steps": f"+{rng.randint(8, 16) + longer}"},
        {"train.num_microbatches": rng.choice([size // 2, size + 3])},
        {"train.steps": spec.train.steps + rng.randint(1, 6)},
        {"data.mix": [{"source": "other", "weight": 1, "fingerprint": "other"}]},
    ]
    if spec.averaging.has_local_steps:
        changes.append({"averaging.interval": rng.choice([2, 5])})
    return rng.choice(changes)


def drawn_sites(rng: random.Random, stages: int) -> dict[str, str]:
    """Return name of a founder -> its site. A holder passes sums on where its site has no card in its stage."""
    places = rng.choice(
        [
            {"r0": "lab", "r1": "lab", "h0": "lab", "h1": "lab"},
            {"r0": "lab", "r1": "lab", "h0": "lab"},
            {"r0": "lab", "r1": "lab", "h0": "far", "h1": "far"},
            {"r0": "lab", "r1": "far", "h0": "lab", "h1": "far"},
            {"h0": "lab", "h1": "lab"},
            {"h0": "lab", "h1": "lab"},
        ]
    )
    return {f"s{stage}{place}": f"site-{site}" for stage in range(stages) for place, site in places.items()}


def one(
    seed: int,
    contributors: int = 10,
    kind: tuple[bool, int] | None = None,
    *,
    has_links: bool = True,
    has_bug: bool = True,
) -> Counter[str]:
    """Run the world of a seed, of a given or drawn one of `KINDS`. Returns what was reached. Raises Violation.

    has_links: whether a world with flowing rounds draws sites and downlinks.
    has_bug: whether a contributor has one.
    """
    flowing, holders = kind or random.Random(f"kind {seed}").choices(list(KINDS), list(KINDS.values()))[0]
    rng = random.Random(f"open {seed}")
    stages, replicas = rng.choice([(2, 1), (3, 1), (2, 2), (3, 2)] if contributors <= 20 else [(5, 1), (4, 2)])
    size = max(6, contributors // (stages - 1) // 2)
    with tempfile.TemporaryDirectory(dir=SHM if SHM.is_dir() else None) as store:
        interval = rng.choice([3, 4] if flowing else [1, 3])
        spec = open_spec(
            stages, replicas, store, interval=interval, microbatches=size, flowing=flowing, holders=holders
        )
        if flowing and random.Random(f"bits {seed}").random() < ROUNDED_SHARE:
            spec = replace(spec, averaging=replace(spec.averaging, bits=2))
        if contributors > 20:  # each step takes seconds of a processor
            spec = replace(spec, train=replace(spec.train, steps=STEPS))
        samples = size * spec.train.microbatch_size
        first = samples * rng.randint(14, 20)
        garbage = range(first, first + samples * interval) if rng.random() < 0.3 else range(0)
        quality = Quality(rng.choice([0.005, 0.02, 0.1]), rng.choice([0.0, 0.02]))
        links = random.Random(f"links {seed}") if flowing and has_links else None
        sites = drawn_sites(links, stages) if links else None
        with OpenWorld(seed, spec, quality, 0.4, garbage, learns=flowing, sites=sites) as world:
            return _play(world, rng, contributors, links, random.Random(f"bug {seed}") if has_bug else None)


def _limit_links(world: OpenWorld, rng: random.Random) -> list[tuple[int, str]]:
    """Draw the rates of all links. Returns steps, and the mishaps of links at them."""
    for site in world.sites.values():
        site.up.rate = 4 * rng.choice(DOWN_BYTES_PER_S)
        site.down.rate = 4 * rng.choice(DOWN_BYTES_PER_S)
    for home in world.contributors:
        world.link_of(home).down.rate = rng.choice(DOWN_BYTES_PER_S)
    return [(rng.randint(6, world.spec.train.steps // 2), name) for name in OF_LINKS if rng.random() < 0.7]


def _play(
    world: OpenWorld, rng: random.Random, contributors: int, links: random.Random | None, bugs: random.Random | None
) -> Counter[str]:
    audit = OpenAudit(world)
    world.until(lambda: 1 in world.invariants.decisions, 120, "the first decision")
    reserved = world.spec.layout.stages - 1
    if world.spec.averaging.flowing:
        world.speeds |= {f"c{n}": rng.choice([0.4, 1.0, 1.0, 2.0]) for n in range(contributors)}
    homes = [
        world.contribute(f"c{n}", wish=rng.choice([-1, reserved]) if n % 5 < 3 else -1) for n in range(contributors)
    ]
    sybils = [home for number, home in enumerate(homes) if number % 5 < 3]
    events = [(rng.randint(4, 12), name) for name in ATTACKS if name not in LEAVING and rng.random() < 0.6]
    events += [(rng.randint(12, 18), rng.choice(LEAVING))]
    events += [(rng.randint(1, 18), "steer") for _ in range(rng.randint(0, 3))]
    events += [(rng.randint(2, 20), rng.choice(["restart", "restart-all"])) for _ in range(rng.choice([0, 1, 1, 2]))]
    events = [(step * world.spec.train.steps // STEPS, what) for step, what in events]
    if links is not None:
        events += _limit_links(world, links)
    if bugs is not None:
        events.append((bugs.randint(0, 8), "bug"))
    for step, what in sorted(events + _drawn_mishaps(world, rng)):
        world.until(partial(_has_reached, world, step), STEP_S, f"step {step}")
        world.run(rng.uniform(0.0, 2.0))
        if world.decision.step >= world.invariants.last_step - 2:
            break
        world.reached[what] += 1
        world.say(world.founders[0], f"the story goes on with {what}")
        if what == "steer":
            world.steer(drawn_change(rng, world.spec))
        elif what == "bug" and bugs is not None:
            give_bug(world, bugs.choice([home for home in homes if home not in sybils] or homes), drawn_bug(bugs))
        elif what in ATTACKS:
            ATTACKS[what](world, homes if what in LEAVING and rng.random() < 0.5 else sybils)
        elif what in FORGERIES:
            forge(world, sybils, FORGERIES[what])
        elif what in (mishaps := OF_HOMES | OF_PARTS | OF_CROWDS | OF_LINKS):
            mishaps[what](world, _victim(world, homes, rng), rng)
        elif what in OF_HOLDERS:
            OF_HOLDERS[what](world, _victim(world, world.holders, rng), rng)
        elif what == "leader_reboots":
            reboot(world, _victim(world, [world.homes.get(world.decision.leader, world.founders[0])], rng), rng)
        else:
            for home in world.founders if what == "restart-all" else [rng.choice(world.founders)]:
                kind = rng.choice(["kill", "kill-machine"])
                begin(world, WorldFault(world.now, kind, (home.name,), rng.uniform(1.0, 30.0)))
    world.until(lambda: world.decision.finished, SETTLE_S, "the end of the run")
    if missing := world.invariants.missing():
        raise world.violation(f"steps {missing} were never committed")
    audit.finish()
    world.check()
    return _reached(world)


def _drawn_mishaps(world: OpenWorld, rng: random.Random) -> list[tuple[int, str]]:
    """Return steps, and what happens at them. A world with neither flowing rounds nor holders has only attacks."""
    flowing = world.spec.averaging.flowing
    if not (flowing or world.holders):
        return []
    names = [*OF_HOMES, *OF_PARTS, *FORGERIES, *OF_CROWDS] if flowing else list(OF_HOMES)
    drawn = [name for name in (*names, "leader_reboots") if rng.random() < 0.4]
    if world.holders and rng.random() < 0.7:
        drawn.append(rng.choice(list(OF_HOLDERS)))
    return [(rng.randint(6, world.spec.train.steps * 3 // 4), name) for name in drawn]


def _victim(world: OpenWorld, homes: list[Home], rng: random.Random) -> Home:
    """Draw a machine that runs. Averages are too short to be hit by chance, so often wait for its next one."""
    home = rng.choice([home for home in homes if home.up] or homes)
    deadline = world.now + rng.choice([0.0, 10.0])
    while world.now < deadline and home.participant is not None and home.participant.averaging_order is None:
        world.kernel.run(world.now + 0.02)
    world.run(rng.uniform(0.0, 3 * world.network.quality.delay_s))
    return home


def _has_reached(world: OpenWorld, step: int) -> bool:
    return world.decision.step >= min(step, world.invariants.last_step)


def _reached(world: OpenWorld) -> Counter[str]:
    decision = world.decision
    most = max(len(one.view.peers & one.contributors) for one in world.invariants.decisions.values())
    reached = Counter(dict.fromkeys(world.reached, 1))
    reached["all contributors were members at once"] = most == len(world.contributors)
    reached["settings were changed"] = any(one.signature for one in decision.changes)
    reached["samples were skipped"] = any(one.skipped for one in decision.changes)
    reached["the run returned to a commit"] = bool(decision.rollbacks)
    reached["flowing rounds"] = world.spec.averaging.flowing
    records = [one.record for one in world.invariants.decisions.values() if one.record]
    reached["a home stood by"] = any(record.standing_by for record in records)
    senders = [home.bug for home in world.contributors if isinstance(home.bug, FaultySender)]
    reached["a bug has changed a message"] = any(sender.strikes for sender in senders)
    reached["holders"] = bool(world.holders)
    reached["an average has resumed"] = bool(world.invariants.mixed_averages)
    for kind in ("late", "left-out", "work-resumed", "round-reopened", "not-finite", "suspended", "codec"):
        reached[f"the event {kind}"] = bool(world.invariants.notes[kind])
    return +reached


def main() -> int:
    """Run worlds and print how many seeds reached what."""
    options = parser(__doc__, 200)
    options.add_argument("--contributors", type=int, default=10, help="of each world")
    given = options.parse_args()
    return run_seeds(partial(one, contributors=given.contributors), given)


if __name__ == "__main__":
    sys.exit(main())
