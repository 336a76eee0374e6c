"""What bounds a connection besides its line: the host, the windows of its links, and the others of its site."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.shards.memory_fit import FreeMemory
from actors.transport.streams.limits import MAX_STREAMS, WINDOW_BYTES
from orchestrator.config.loading import load
from orchestrator.planning import offers
from orchestrator.planning.layouts.forecasts import LayoutForecasts, RunLayout
from orchestrator.planning.layouts.link_rates import (
    CORE_BYTES_PER_S,
    SERIAL_BYTES_PER_S,
    averaging_connections,
    pipeline_connections,
)
from orchestrator.planning.machines.participant import PlannedParticipant, Site
from orchestrator.planning.machines.participants_file import read_participants
from orchestrator.planning.offers import _machines, own_offer
from orchestrator.planning.planner import make_plan
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.pipeline_simulation import BoundaryBytes
from orchestrator.planning.text.sentences import describe_limit

NETWORK = HomeConnection(5e8, 5e8, 1e-4)


def machine(rate=1e8, round_trip_s=0.02, site="", relayed=False):
    line = HomeConnection(rate, rate, round_trip_s / 2)
    return PlannedParticipant("m", 1e14, connection=line, site=Site(site, line, NETWORK, 1, relayed) if site else None)


def uplinks(*machines):
    boundaries = [BoundaryBytes(1, 1)] * (len(machines) - 1)
    return [connection.up for connection in pipeline_connections([[one] for one in machines], boundaries)]


def test_each_link_carries_its_windows_once_a_round_trip():
    far = machine(1e11, round_trip_s=1.0)
    link = MAX_STREAMS * WINDOW_BYTES
    assert uplinks(far, far, far) == pytest.approx([link, 2 * link, link])


def test_a_relayed_link_has_fewer_windows():
    rates = uplinks(machine(1e9, 0.1, "a", relayed=True), machine(1e9, 0.1, "b"))
    assert rates == pytest.approx([16 * WINDOW_BYTES / 0.1] * 2)


def test_all_relayed_links_share_the_relay():
    labs = [machine(1e10, 0.001, name, relayed=True) for name in "abcd"]
    assert uplinks(*labs) == pytest.approx([1.1e9 / 6, 1.1e9 / 3, 1.1e9 / 3, 1.1e9 / 6])


def step_with_cores(*cores, layers=(1, 1), groups=((0,), (1,))):
    machines = [replace(machine(1e12, 0.0), free_cores=count) for count in cores]
    return LayoutForecasts(load(None, ["model.vocab_size=256"]), machines).step(RunLayout(layers, groups, 1, 8))


def test_a_participant_moves_more_with_each_core_until_its_gil_is_busy():
    rates = [replica.connection.up for cores in ((2, 6), (64, 128)) for replica in step_with_cores(*cores).replicas]
    assert rates == pytest.approx([2 * CORE_BYTES_PER_S, 6 * CORE_BYTES_PER_S, SERIAL_BYTES_PER_S, SERIAL_BYTES_PER_S])


def test_an_average_is_faster_with_more_cores_until_the_gil_is_busy():
    steps = [step_with_cores(cores, cores, layers=(2,), groups=((0, 1),)) for cores in (1, 4, 64, 128)]
    one, four, many, more = (step.forecast().seconds for step in steps)
    assert one > four > many == more


@pytest.mark.parametrize(
    ("entry", "free"),
    [("gpus: 1", 4), ("gpus: 8", 24), ("gpus: 8, cores: 96", 88), ("gpus: 8, cores: 8", 1), ("cores: '2'", 1)],
)
def test_the_participants_file_gives_the_cores_of_which_each_gpu_takes_one(tmp_path, entry, free):
    (tmp_path / "nodes.yml").write_text(f"- {{gpu: h100, {entry}}}")
    (node,) = read_participants(str(tmp_path / "nodes.yml"), float)
    assert (node.free_cores, node.part(0.5).free_cores) == (free, free / 2)


def test_a_job_offers_the_cores_that_slurm_has_given_it(monkeypatch):
    config = load(None, ["model.vocab_size=256"])
    monkeypatch.setattr(offers, "measured_device", lambda *_: ("CPU", 1e11, FreeMemory(1 << 33, (), False), False))
    monkeypatch.delenv("SLURM_CPUS_ON_NODE", raising=False)
    at_home = own_offer(config, "ann")
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", "48")
    assert [one.free_cores for one in _machines(config, [at_home, own_offer(config, "bob")])] == [4, 47]


@pytest.mark.parametrize(
    ("mbps", "cores", "bound"), [(1000, 64, "link of"), (0, 2, "the CPU cores"), (0, 64, "Python's GIL")]
)
def test_the_plan_names_what_bounds_the_traffic(tmp_path, mbps, cores, bound):
    (tmp_path / "nodes.yml").write_text(f"- {{count: 2, tflops: 10000, up_mbps: {mbps}, cores: {cores}}}")
    settings = "model.vocab_size=256 model.hidden_size=1024 codec.name=dense layout.stages=2 layout.replicas=1"
    batch = "train.num_microbatches=32 train.microbatch_size=64 train.seq_len=512"
    plan = make_plan(load(None, f"{settings} {batch}".split()), str(tmp_path / "nodes.yml"), 1e9)
    assert bound in describe_limit(plan.configured, plan)


def test_neighbours_at_one_site_spare_its_line_and_others_share_it():
    north = machine(site="north")
    south = machine(site="south")
    # The second stage sends half of its bytes over the line, and has that for itself.
    assert uplinks(north, north, south) == pytest.approx([NETWORK.up, 2e8, 1e8])
    assert uplinks(north, south, north) == pytest.approx([5e7, 1e8, 5e7])


def test_replicas_at_one_site_average_over_its_network():
    north = machine(site="north")
    south = machine(site="south")
    assert [one.up for one in averaging_connections([[north, north], [south]])][:2] == pytest.approx([NETWORK.up] * 2)
    assert [one.up for one in averaging_connections([[north, south], [north, south]])] == pytest.approx([5e7] * 4)
