"""The links of sites: every byte takes an uplink and a downlink, which connections share as they do with TCP."""

import math

import pytest

from orchestrator.testing.kernel import Kernel
from orchestrator.testing.network import INSIDE_DELAY_S, Network, Quality
from tests.worlds.steps.world import StepWorld

MB = 1e6


class Sites:
    """Each keyword is a site with its MB/s up and down. Its nodes have its name, or that and a digit."""

    def __init__(self, **rates):
        self.kernel = Kernel(1)
        self.network = Network(self.kernel.rng, Quality(0.0, 0.0), self.kernel)
        self.arrived = {}
        for name, (up, down) in rates.items():
            site = self.network.add_site(name, up * MB, down * MB)
            for suffix in ("", *"0123"):
                self.network.place(name + suffix, site)

    def send(self, sender, receiver, megabytes, messages=1, background=False):
        def arrived(seconds):
            self.arrived[sender, receiver] = self.kernel.now

        for _ in range(messages):
            self.network.transfer(sender, receiver, megabytes * MB / messages, arrived, background=background)

    def ends(self):
        self.kernel.run(1e4)
        return [at for _, at in sorted(self.arrived.items())]


@pytest.mark.parametrize(("up", "down", "seconds"), [(1, 5, 10), (5, 2, 5), (math.inf, math.inf, 0)])
def test_the_slower_one_of_uplink_and_downlink_sets_the_time(up, down, seconds):
    sites = Sites(a=(up, 0.1), b=(0.1, down))
    sites.send("a", "b", 10, messages=4)
    assert sites.ends() == pytest.approx([seconds])
    assert sites.network.sites["a"].up.carried == sites.network.sites["b"].down.carried == 10 * MB


def test_the_machines_of_a_site_share_its_link_by_connection_and_not_by_the_order_of_sending():
    sites = Sites(a=(99, 99), b=(99, 99), lab=(99, 2))
    sites.send("a", "lab0", 19, messages=19)
    sites.send("b", "lab1", 1)
    assert sites.ends() == pytest.approx([10, 1])
    assert sites.network.sites["lab"].down.busy_s == pytest.approx(10)


def test_a_connection_with_a_thin_end_leaves_the_rest_of_a_link_to_the_others():
    sites = Sites(lab=(10, 10), fast=(99, 99), thin=(99, 1))
    sites.send("lab0", "fast", 90, messages=90)
    sites.send("lab1", "thin", 20, messages=200)
    assert sites.ends() == pytest.approx([10, 20], rel=0.01)


def test_traffic_inside_a_site_does_not_take_its_link():
    sites = Sites(lab=(1, 1))
    sites.send("lab0", "lab1", 100)
    assert sites.ends() == [INSIDE_DELAY_S]
    assert sites.network.sites["lab"].up.carried == 0


def test_control_messages_take_their_bytes_and_do_not_wait_for_bulk():
    sites = Sites(a=(1, 1), b=(1, 1))
    sites.send("a", "b", 10)
    assert sites.network.ordered_arrival(0.0, "a", "b", 500_000, urgent=True) == 0.5
    assert sites.ends() == pytest.approx([10.5])


def test_background_messages_give_way_to_those_of_their_sender():
    sites = Sites(a=(100, 1), b=(1, 100), c=(1, 100))
    sites.send("a", "b", 500, messages=50)
    sites.send("a", "c", 500, background=True)
    assert sites.ends() == pytest.approx([5, 10], rel=0.02)


def test_a_new_rate_applies_to_what_is_under_way():
    sites = Sites(a=(1, 1), b=(9, 9))
    sites.send("a", "b", 10)
    sites.kernel.at(2.0, setattr, sites.network.sites["a"].up, "rate", 4 * MB)
    assert sites.ends() == pytest.approx([4])
    with pytest.raises(ValueError, match="above 0"):
        sites.network.sites["a"].up.rate = 0


def test_the_queue_of_a_dead_process_frees_the_link():
    sites = Sites(a=(1, 1), b=(9, 9), c=(9, 9))
    sites.send("a", "b", 100, messages=100)
    sites.send("a", "c", 10)
    sites.kernel.at(1.0, sites.network.drop_transfers, "b")
    assert sites.ends() == pytest.approx([11])


def test_a_step_world_sends_over_the_links_of_its_sites():
    def seconds(down_bytes_per_s):
        world = StepWorld(1, [1, 1], steps=2)
        world.bytes_of = lambda sender, receiver, event: MB if event.tensors else 0
        world.network.place(world.named("s1r0").peer, world.network.add_site("thin", math.inf, down_bytes_per_s))
        assert not world.settle(600.0)
        return world.committed_at[1] - world.committed_at[0]

    assert seconds(MB) > 6 > seconds(100 * MB)  # a step has six microbatches
