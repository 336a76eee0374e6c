"""Which nodes a run takes, and how much of them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from actors.interface.shard_needs import ShardNeeds
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.run.cluster.machines import Machine
from orchestrator.run.cluster.shard_resources import choose_resources

HEAD = Machine("head", 0, 0, 0, 0)
L4 = Machine("l4", 8, 1, 8, 1, free_resources={"accelerator_type:L4": 1, "disk": 2}, labels={"zone": "a"})
GROWING = ("layout.stages=1", "layout.replicas=2", "layout.max_replicas=4")


@pytest.mark.parametrize(
    ("setting", "room"),
    [
        ("ray.accelerator_type=L4", 8),
        ("ray.accelerator_type=H100", 0),
        ("ray.resources={disk: 1}", 2),
        ("ray.resources={tape: 1}", 0),
        ("ray.label_selector={zone: a}", 8),
        ('ray.label_selector={zone: "!a"}', 0),
        ('ray.label_selector={zone: "in(b, a)"}', 8),
        ('ray.label_selector={zone: "!in(b,c)", market: "!spot"}', 8),
        ("ray.label_selector={market: spot}", 0),
    ],
)
def test_only_nodes_of_the_chosen_kind_have_room(setting, room):
    assert L4.room_for(load(None, [setting]).ray.with_choice_of_nodes(ShardNeeds(cpus=1))) == room


def test_a_node_that_is_being_drained_has_no_room():
    assert replace(L4, is_draining=True).room_for(ShardNeeds()) == 0


@pytest.mark.parametrize(
    ("setting", "cause"),
    [
        ("ray.resources={GPU: 1}", "ray.gpus_per_shard"),
        ("ray.resources={disk: many}", "needs a number"),
        ("ray.resources={disk: 0}", "needs a number"),
        ("ray.label_selector={zone: [a, b]}", "in\\(a,b\\)"),
        ('ray.label_selector={"my zone": a}', "name of a label"),
    ],
)
def test_a_choice_that_ray_cannot_follow_is_refused(setting, cause):
    with pytest.raises(ConfigError, match=cause):
        load(None, [setting])


@pytest.mark.parametrize(
    ("cluster", "settings", "cpus", "gpus"),
    [
        ([HEAD, L4], (), 1, 1),
        ([HEAD], (), 1, 0),
        ([HEAD], ("local.device=cuda",), 1, 1),
        ([HEAD], ("ray.accelerator_type=H100",), 1, 1),
        ([L4], (), 1, 0.5),
        ([Machine("laptop", 1, 0, 1, 0)], (), 0.5, 0),
    ],
)
def test_a_run_that_grows_shares_devices_only_on_a_single_machine(cluster, settings, cpus, gpus):
    chosen = choose_resources(load(None, [*GROWING, *settings]), 2, cluster).ray
    assert (chosen.cpus_per_shard, chosen.gpus_per_shard) == (cpus, gpus)
