"""Thin downlinks, and what the status says bounds a run, in flowing rounds in virtual time."""

from dataclasses import replace

import pytest

from actors.interface.status import ContributorStatus, MeshStatus, RunPhase
from actors.steps.open_run.flowing.memory import FlowMemory
from actors.steps.open_run.flowing.useful_uplink import MBIT
from benchmarks.open.world import OpenRunWorld
from orchestrator.open_run.round_bottleneck import round_bottleneck
from tests.actors.steps.worlds.small_runs import home, small_run

pytestmark = pytest.mark.slow


def settled(homes, stages=2, microbatch_s=2.0, **sizes):
    world = OpenRunWorld(small_run((microbatch_s,) * stages, **sizes), founders=[0] * (stages - 1) + [2])
    world.until(lambda: all(node.core.started for node in world.up()))
    for machine in homes:
        world.seat(machine)
    for _ in range(2):
        world.next_round()
    return world


@pytest.mark.parametrize(("mbit", "said"), [(40, "Its downlink has 4"), (8, "link")])
def test_a_home_whose_downlink_falls_slows_nobody_hears_why_and_comes_back(mbit, said):
    world = settled([home(200)] * 5, boundary=5e6)
    world.next_round()
    clean = world.speed()
    world.site("c0").down.rate = mbit * MBIT
    for _ in range(3):
        record = world.next_round()
    assert not record.work.get("c0")
    assert world.speed() >= 0.95 * clean
    told = [(name, text) for _, name, kind, text in world.said if kind == "left-out" and name.startswith("c")]
    assert {name for name, _ in told} == {"c0"}
    assert said in told[0][1]
    world.site("c0").down.rate = 1000 * MBIT
    assert any(world.next_round().work.get("c0") for _ in range(4))


def test_a_listener_that_never_gets_the_average_in_time_is_hardly_waited_for():
    world = settled([home(200)] * 5, boundary=5e6)
    world.site("c0").down.rate = 40 * MBIT
    world.fault("freeze-shard", world.named("c0"), 40.0)
    for _ in range(4):
        world.next_round()
    assert not world.leader.core.context.speeds.has_downlink(world.named("c0").peer)
    with_thin_home = world.profiles[-1].average_s
    world.fault("leave", world.named("c0"))
    for _ in range(2):
        world.next_round()
    assert with_thin_home < world.profiles[-1].average_s + world.setup.heartbeat_s * 0.75


def test_a_newcomer_gets_the_stage_of_a_home_that_stands_by():
    world = settled([home(200)] * 8, 3, boundary=5e6)
    thin = world.contributors_of(1)[0]
    world.site(thin.name).down.rate = 40 * MBIT
    for _ in range(3):
        record = world.next_round()
    assert list(dict(record.standing_by)) == [thin.name]
    world.leader.core.context.speeds.learn({thin.peer: 1e6})  # without work, its speed is only an old one
    newcomer = world.seat(home(200))
    world.next_round()
    assert newcomer.core.stage == 1


def test_cards_stay_busy_although_a_large_mesh_gathers_its_results():
    speeds = {}
    for max_links in (64, 8):
        sizes = {"part": 1e5, "chunks": 8, "num_microbatches": 128, "max_in_flight": 24, "interval": 3}
        world = settled([home(200)] * 6, 3, microbatch_s=0.18, max_links=max_links, **sizes)
        speeds[world.leader.core.context.mesh.is_large] = world.speed()
    assert speeds[True] >= 0.95 * speeds[False]


@pytest.mark.parametrize(
    ("up", "down", "lab", "named"),
    [
        (200, 1000, {}, "the GPUs of stage 2"),
        (5, 1000, {}, "the uplinks of c"),
        (200, 5, {}, "the downlinks of c"),
        (200, 1000, {"down": 15}, "the lab's downlink"),
        (200, 1000, {"up": 15}, "the lab's uplink"),
    ],
)
def test_the_status_names_what_bounds_the_work(up, down, lab, named):
    world = settled([home(up, down)] * 6, 3, boundary=4e6, part=1e6, chunks=8)
    for direction, mbit in lab.items():
        getattr(world.site("lab"), direction).rate = mbit * MBIT
    for _ in range(2 if lab else 0):
        world.next_round()
    if lab:
        assert not world.leader.core.context.speeds.site_floors
    homes = tuple(ContributorStatus(node.name, "", 0) for node in world.contributors)
    status = MeshStatus("", RunPhase.TRAINING, 0, 0, 0, "", "", (), (), (), {}, contributors=homes)
    assert round_bottleneck(replace(status, latest=world.rounds[-1][1].record)).sentence.startswith(
        f"Bottleneck: {named}"
    )


def test_the_leader_measures_long_trips_and_what_the_labs_link_has_carried():
    far = home(200)
    far = replace(far, connection=replace(far.connection, delay_s=1.0))
    world = settled([far] * 2, microbatch_s=0.05, part=1e5, chunks=8)
    record = world.next_round()
    speeds = world.leader.core.context.speeds
    assert 0.8 < speeds.transit_s < 2.5  # a round trip to the lab takes a second
    (peak,) = speeds.site_peaks.values()
    assert peak == pytest.approx(record.tokens / record.work_seconds, rel=0.2)
    decision = replace(world.rounds[-1][1], record=replace(record, boundary_bytes={0: 2000 * record.tokens}))
    FlowMemory(world.leader.core.context)._note_site_floors(decision)  # the world counts no bytes of its own
    assert list(speeds.site_floors.values()) == [pytest.approx(500 * MBIT / 1000)]


@pytest.mark.parametrize("is_full", [True, False])
def test_a_sites_peak_fades_only_while_its_link_is_full(is_full):
    world = settled([home(200)] * 2, boundary=4e6, part=1e6, chunks=8)
    speeds = world.leader.core.context.speeds
    (peak,) = speeds.site_peaks.values()
    if is_full:
        world.site("lab").up.rate = 8 * MBIT
    else:
        world.fault("leave", world.named("c0"))
    for _ in range(4):
        world.next_round()
    (now,) = speeds.site_peaks.values()
    assert now < peak / 2 if is_full else now >= peak


def test_only_a_founder_with_the_average_under_way_sets_the_time_for_listeners():
    world = settled([home(200)] * 3)
    world.until(lambda: world.is_averaging)
    memory = world.leader.core._leader.kinds.all[-1].memory
    memory.add_downlink(world.named("c0").peer, 0.0)
    assert 0 not in memory.led.first_ready_at
    led = memory.led
    world.next_round()
    ready_at = led.averages[0].ready_at
    assert led.first_ready_at[0] == min(ready_at[world.named(name).peer] for name in ("s0h0", "s0h1"))
