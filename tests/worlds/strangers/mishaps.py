"""What happens to single machines of an open run on an ordinary day. Each takes the world, a home and a generator."""

from __future__ import annotations

import random
from collections.abc import Callable

from actors.interface.fault_schedule import Lie
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.home import Home
from tests.worlds.faulty.bugs import TENSORS, Bug, all_bugs
from tests.worlds.faulty.sender import FaultySender
from tests.worlds.runtime.faults import begin
from tests.worlds.strangers.world import OpenWorld

Mishap = Callable[[OpenWorld, Home, random.Random], None]
THIN_BYTES_PER_S = (30.0, 300.0, 3000.0)
"""The model is so small that only such rates delay it as 1 Mbit/s delays a large one."""
THIN_DOWN_BYTES_PER_S = (1e3, 3e3, 1e4)
"""These are higher, since votes and gossip share a downlink with the tensors."""
BACKLOG_LOOK_S = 10.0
CAUSE_S = 15.0
"""If a machine has had no cause to send the message with its bug within this time, it sends it without one."""


def _repeat(world: OpenWorld, fault: WorldFault, times: int, every_s: float) -> None:
    for number in range(times):
        world.kernel.after(number * every_s, begin, world, fault)


def one_nan(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """Its card computes one NaN."""
    begin(world, WorldFault(world.now, "lie", (home.name,), 0.0, lie=Lie.NAN))


def repeated_nans(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """Its card does so for several rounds."""
    _repeat(world, WorldFault(world.now, "lie", (home.name,), 0.0, lie=Lie.NAN), 20, rng.uniform(1.0, 3.0))


def thin_uplink(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """Its uplink nearly fails, and recovers."""
    seconds = rng.uniform(10.0, 40.0)
    world.network.throttle(home.peer, rng.choice(THIN_BYTES_PER_S), world.now + seconds)
    world.changed()
    world.kernel.after(seconds, world.changed)


def sleep(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """It sleeps, and wakes up with its old work."""
    world.pause(home, rng.choice([3.0, 10.0, 30.0, 300.0]))


def slow_card(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """Its card becomes ten times slower."""
    begin(world, WorldFault(world.now, "slow", (home.name,), rng.uniform(20.0, 300.0), 10.0))


def flapping_link(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """Its link is off again and again."""
    off_s = rng.uniform(2.0, 12.0)
    _repeat(world, WorldFault(world.now, "partition", (home.name,), off_s), 5, off_s + rng.uniform(3.0, 15.0))


def restarts(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """Its process restarts again and again."""
    _repeat(world, WorldFault(world.now, "kill", (home.name,), rng.uniform(0.5, 4.0)), 4, rng.uniform(8.0, 20.0))


def hundredfold_part(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """Its parts of the average are a hundred times too large."""
    world.spoil_parts(home, 100.0)


def reversed_part(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """Its parts of the average point backwards."""
    world.spoil_parts(home, rng.choice([-1.0, -6.0]))


def wrong_sums(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """The chunks that it adds leave it wrong."""
    world.spoil_sums(home)


def reboot(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """Its machine is off for a while."""
    begin(world, WorldFault(world.now, "kill-machine", (home.name,), rng.choice([3.0, 10.0, 30.0, 180.0])))


def switch_off(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """Its machine is off for good."""
    begin(world, WorldFault(world.now, "kill-machine", (home.name,), 0.0))
    world.write_off(home)


OF_HOMES: dict[str, Mishap] = {
    mishap.__name__: mishap
    for mishap in (one_nan, repeated_nans, thin_uplink, sleep, slow_card, flapping_link, restarts)
}
OF_PARTS: dict[str, Mishap] = {mishap.__name__: mishap for mishap in (hundredfold_part, reversed_part)}
"""Only flowing rounds promise to withstand these."""
OF_HOLDERS: dict[str, Mishap] = {"holder_reboots": reboot, "holder_off": switch_off}


def lab_outage(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """The lab has no internet for a while."""
    names = tuple(contributor.name for contributor in world.contributors)
    begin(world, WorldFault(world.now, "partition", names, rng.choice([4.0, 15.0, 45.0])))


def holders_reboot(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """The machine with all holders of a stage is off for a while."""
    stage = rng.randrange(world.spec.layout.stages - 1)
    seconds = rng.choice([10.0, 60.0])
    for holder in world.holders:
        if holder.spec.stage.index == stage:
            begin(world, WorldFault(world.now, "kill-machine", (holder.name,), seconds))


def replacement(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """It goes without a word, and a machine of another speed comes."""
    switch_off(world, home, rng)
    name = f"c{len(world.contributors)}"
    world.speeds[name] = rng.choice([0.3, 1.0, 3.0])
    world.contribute(name)


OF_CROWDS: dict[str, Mishap] = {
    mishap.__name__: mishap for mishap in (wrong_sums, lab_outage, holders_reboot, replacement)
}
"""These are for flowing rounds, too."""


def thin_downlink(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """Its downlink nearly fails, and recovers."""
    link = world.link_of(home).down
    before = link.rate

    def recover() -> None:
        link.rate = before
        disturb_until(link.overtake(0.0))  # what has queued meanwhile still arrives at the low rate

    def disturb_until(end: float) -> None:
        world.changed()
        if world.now < end:
            world.kernel.at(min(end, world.now + BACKLOG_LOOK_S), disturb_until, end)

    link.rate = rng.choice(THIN_DOWN_BYTES_PER_S)
    world.changed()
    world.kernel.after(rng.uniform(10.0, 40.0), recover)


def passing_holder_lost(world: OpenWorld, home: Home, rng: random.Random) -> None:
    """The next holder that passes a sum on inside its site is lost at that moment."""
    fault = rng.choice([reboot, switch_off, sleep])

    def lose(holder: Home) -> None:
        world.reached["a holder was lost while it passed sums on"] += 1
        fault(world, holder, rng)

    world.at_passing = lose


OF_LINKS: dict[str, Mishap] = {mishap.__name__: mishap for mishap in (thin_downlink, passing_holder_lost)}
"""These are for flowing rounds whose machines have links of their own."""


def drawn_bug(rng: random.Random) -> Bug:
    """Draw a bug that leaves tensors right, since the oracle follows what the shards export. `OF_PARTS` has others."""
    return rng.choice([bug for bug in all_bugs().values() if bug.path != TENSORS])


def give_bug(world: OpenWorld, home: Home, bug: Bug) -> None:
    """Let one field of a machine's messages be wrong for good, or one kind of message."""
    sender = FaultySender(bug)

    def invent_without_cause() -> None:
        sender.invents |= bool(bug.path) and not sender.strikes

    home.bug = home.liar = sender
    world.cheats.add(home.peer)
    world.miscounters.add(home.name)
    world.say(home, f"has the bug {bug.name}")
    world.kernel.after(CAUSE_S, invent_without_cause)
