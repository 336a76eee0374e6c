"""An average enters a site once, and is passed on inside it."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.open_run.flowing.sharing import sharing_of
from actors.steps.open_run.flowing.useful_uplink import MBIT
from actors.steps.open_run.trust.roles import is_holder
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects
from benchmarks.open.world import OpenRunWorld
from tests.actors.steps.worlds.small_runs import home, small_run
from tests.actors.steps.worlds.test_flowing_rounds import INTERVAL, Homes, workers

pytestmark = pytest.mark.slow
LAB = dict.fromkeys(["s0h0", "s0h1", "s0h2", "s0r0", "s1r0", "s1r1"], "site-lab")


class Sites(Homes):
    """Founders are in the sites that `sites` names. `entered` counts the copies of each sum that reach a link."""

    def __init__(self, sites=LAB, **changes):
        self.sites = sites
        self.entered = Counter()
        self.passers = set()
        self.lost = lambda name, send: False
        super().__init__(make=self._in_its_site, **changes)

    def _in_its_site(self, setup, me, *given, **named):
        self.peers.groups[me.peer_id] = self.sites.get(me.name, "")
        return StepProtocol(replace(setup, group=self.peers.groups[me.peer_id]), me, *given, **named)

    def _meddled(self, name, effect):
        if isinstance(effect, effects.Send) and is_sum(effect):
            source, target = (self.sites.get(end, end) for end in (name, self.nodes[effect.to].name))
            if source != target:
                self.entered[target, effect.message.step_id, effect.message.chunk] += 1
            else:
                self.passers.add(name)
            if self.lost(name, effect):
                return []
        return super()._meddled(name, effect)

    def parts(self):
        """Return what the leader has ordered for the first stage."""
        return self.leader.core._leader.kinds.all[-1].memory.led.averages[0]


def is_sum(send):
    return isinstance(send.message, GradientSlice) and send.message.phase is AllReducePhase.GATHER


def is_whole(world, record):
    has_all = record.commit - record.step == INTERVAL and workers(record) == workers(world.clean)
    return has_all and not record.dropped_tokens and not world.told("left-out") + world.told("round-reopened")


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"founders": (1, 2)},
        {"holders": 3, "sites": LAB | {"s0h2": ""}},
        {"holders": 4, "sites": LAB | {"s0h2": "site-far", "s0h3": "site-far"}},
    ],
    ids=["holders", "a card", "a holder in no site", "two sites"],
)
def test_each_sum_enters_a_site_once_and_all_its_members_have_the_average(changes):
    changes["sites"] = {name: site for name, site in changes.get("sites", LAB).items() if site}
    world = Sites(**changes)
    world.entered.clear()
    world.passers.clear()
    assert is_whole(world, world.next_round())
    assert set(world.entered.values()) == {1} and world.passers
    assert world.rounds[-1][1].view.peers == set(world.rounds[-1][1].holders)


@pytest.mark.parametrize("fault", ["kill", "freeze", "silent"])
def test_the_loss_of_the_holder_that_passes_sums_on_costs_no_round(fault):
    world = Sites(part_host_s=1.0, part_bytes=1000)
    (passer,) = world.owners & {"s0h0", "s0h1"}  # no holder adds, so only one sends sums
    passed = []

    def lost(name, send):
        if name == passer:
            passed.append(send)
            if len(passed) == 2 and fault != "silent":
                world.kernel.after(0.0, world.fault, fault, world.named(passer), 1000.0)
        return name == passer and len(passed) > 1

    world.lost = lost
    assert is_whole(world, world.next_round())
    assert len(passed) > 1


@pytest.mark.parametrize("factor", [-3.0, np.nan, None], ids=["wrong", "not finite", "withheld"])
def test_an_owner_is_blamed_for_its_sums_and_not_the_holder_that_passes_them_on(factor):
    world = Sites(gradient_layouts=(), part_host_s=1.0, part_bytes=1000)
    owner = world.choose_an_owner()

    def changed(send):
        if not is_sum(send) or world.nodes[send.to].name not in LAB:
            return send
        return factor and replace(send, payload=(send.payload[0] * np.float32(factor),))

    world.change = changed
    assert workers(world.next_round()) == workers(world.clean) - {owner}
    assert {who for _, who, kind, _ in world.said if kind == "left-out"} <= {owner, world.leader.name}


def test_a_ban_on_adding_that_is_only_a_guess_expires():
    world = Sites()
    world.choose_an_owner()
    world.leader.core._leader.kinds.all[-1].memory.standings.adding_nothing[world.home.peer] = 1
    adds = []
    for _ in range(3):
        world.until(lambda: world.is_averaging)
        adds.append(bool(world.parts().weights.get(world.home.peer)))
        world.next_round()
    assert adds == [False, False, True]


def timed(homes, lab_up, lab_down, rounds):
    """Return a world with links of these Mbit/s, after some rounds with all its homes."""
    world = OpenRunWorld(small_run((8.0, 1.0), part=40e6, chunks=60, interval=2), founders=[0, 1])
    world.site("lab").up.rate = lab_up * MBIT
    world.site("lab").down.rate = lab_down * MBIT
    for machine in homes:
        world.seat(machine)
    for _ in range(1 + rounds):
        world.next_round()
    return world


@pytest.mark.parametrize(
    ("lab_up", "lab_down", "adds"), [(1000, 1000, True), (1000, 20, False), (10, 1000, False)], ids=str
)
def test_holders_add_for_thin_homes_unless_a_direction_of_the_labs_link_is_too_slow(lab_up, lab_down, adds):
    world = timed([home(20)] * 5, lab_up, lab_down, rounds=3)
    homes_alone_s = 1.8 * 40e6 / (20 * MBIT)
    last = world.profiles[-1]
    assert ("parts" in last.links["lab"][1].nbytes) == adds
    assert last.average_s < (0.8 if adds else 1.25) * homes_alone_s
    assert len(workers(world.rounds[-1][1].record)) == 6


def test_an_average_does_not_wait_for_a_home_whose_downlink_is_thin():
    world = timed([home(200)] * 5, 1000, 1000, rounds=1)
    clean_s = world.profiles[-1].average_s
    world.site("c0").down.rate = 8 * MBIT
    for _ in range(3):
        record = world.next_round()
    assert "c0" not in workers(record)
    assert world.profiles[-1].average_s < clean_s + 1.5 * world.setup.heartbeat_s


def test_one_slow_home_lowers_no_rate_of_the_lab_and_one_that_claims_next_to_nothing_stands_by():
    world = timed([home(20)] * 5, 1000, 1000, rounds=1)
    context = world.leader.core.context
    memory = world.leader.core._leader.kinds.all[-1].memory
    rates = memory.site_rates.of("site-lab", 0, 0.0)
    before = [rate.believed for rate in rates]
    clean_s = world.profiles[-1].average_s
    world.site("c0").up.rate = 11 * MBIT
    assert "c0" in workers(world.next_round()) and world.profiles[-1].average_s > 1.5 * clean_s
    assert all(rate.believed >= old > 0 for rate, old in zip(rates, before, strict=True))

    counts = {one.peer_id: int(not is_holder(context, one.peer_id)) for one in context.view.replicas(0)}
    claimant = world.named("c1").peer
    for learn in (context.speeds.learn_uplinks, context.speeds.learn_downlinks):
        learn({claimant: 1.0})
        memory.standings.review_uplinks()
        assert claimant in memory.standings.standing_by
        assert sharing_of(context, memory, {0: counts}, 0).planned_s < 3 * clean_s
        learn({claimant: 20 * MBIT})
