"""Which layouts with fewer stages a run may take, and that it finds its way back from them."""

from __future__ import annotations

import itertools
from dataclasses import replace
from types import SimpleNamespace

import pytest

from actors.interface.shard_needs import ShardNeeds
from actors.shards.memory_fit import FreeMemory
from orchestrator.config.inherited import plain_settings
from orchestrator.config.loading import as_yaml, from_yaml
from orchestrator.run.cluster.machines import Machine
from orchestrator.run.elastic.holds import vacated
from orchestrator.run.elastic.layouts import Layouts
from orchestrator.run.elastic.resizing import Setback, setback
from orchestrator.run.elastic.smaller_layouts import fastest_smaller, full_layout, why_stages_are_fixed, with_stages
from orchestrator.run.preparation.continued_config import _continued, load_for
from orchestrator.telemetry.page.mesh_picture import of_newest_layout

GIB = 1 << 30
ON_GPUS = ["model.vocab_size=256", "ray.gpus_per_shard=1", "ray.cpus_per_shard=1", "layout.replicas=1"]


def config_of(*settings):
    return load_for("train", None, [*ON_GPUS, "layout.stages=4", *settings])


def choice(config, nodes, gpu_gib=80):
    machines = [Machine("node", 8, 1, 8, 1, str(number)) for number in range(nodes)]
    memory = {machine.node_id: FreeMemory(1000 * GIB, (gpu_gib * GIB,)) for machine in machines}
    return fastest_smaller(config, range(1, nodes + 1), machines, memory)


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ([], ""),
        (["layout.layers_per_stage=[1,3,2,2]"], ""),
        (["codec.dtype=bf16", "local.dtype=auto"], ""),
        (["codec.dtype=bf16"], "rounded to bf16"),
        (["codec.name=quantized"], "codec.name=quantized"),
        (["codec.overrides=[{who: boundary-1, name: quantized}]"], "codec.overrides"),
        (["averaging.interval=4"], "local steps"),
        (["local.overrides=[{who: stage-1, tensor_parallel: 2}]"], "local.overrides"),
        (["train.on_stage_lost=stop"], "train.on_stage_lost"),
    ],
)
def test_stages_stay_if_the_model_or_a_setting_depends_on_them(settings, named):
    why = why_stages_are_fixed(config_of(*settings))
    assert named in why
    assert bool(why) == bool(named)


def test_the_fastest_layout_is_chosen_and_a_node_that_would_add_nothing_stays_spare():
    assert choice(config_of(), nodes=3).stages == 3
    assert choice(config_of("layout.stages=8"), nodes=7).stages == 5, "some stage has two of the eight layers anyway"
    assert choice(config_of(), nodes=2).speed == pytest.approx(0.5, abs=0.02)


def test_a_large_model_needs_enough_memory_in_its_larger_stages():
    config = config_of("model.preset=8b", "layout.stages=8")
    assert choice(config, nodes=4).stages == 4
    assert choice(config, nodes=2, gpu_gib=40).startswith("with 2 stages, a GPU would need")


def test_only_a_share_that_the_user_has_set_forbids_larger_stages():
    assert choice(config_of(), nodes=1).stages == 1
    limited = config_of("layout.max_model_share=0.4")
    assert choice(limited, nodes=3).stages == 3
    assert choice(limited, nodes=2) == "layout.max_model_share=0.4 forbids 2 stages"
    assert choice(limited, nodes=1) == "layout.max_model_share=0.4 forbids a single stage"


def test_a_driver_that_attaches_and_a_resume_find_the_users_layout():
    full = config_of("layout.layers_per_stage=[1,3,2,2]", "layout.replicas=2", "layout.max_replicas=3")
    full = replace(full, layout=replace(full.layout, auto_share=False))
    smaller = from_yaml(as_yaml(with_stages(full, 2)))
    assert (smaller.layout.stages, smaller.layout.replicas) == (2, 1)
    assert full_layout(smaller).layout == full.layout

    inherited = _continued(plain_settings(smaller), {}, "")
    names = ("stages", "layers_per_stage", "replicas", "max_replicas")
    assert [inherited[f"layout.{name}"] for name in names] == [4, [1, 3, 2, 2], 2, 3]


@pytest.mark.parametrize("gpus", [1.0, 0.4])
def test_room_that_is_given_back_never_counts_twice(gpus):
    needs = ShardNeeds(1, 1.0, gpus)
    empty = Machine("node", 8, 2, 8, 2, "id")
    room = empty.room_for(needs)
    assert vacated(empty.beside(needs, room), needs).room_for(needs) == 1
    assert vacated(empty, needs).room_for(needs) == room


def test_a_smaller_layout_that_fails_before_its_first_step_is_not_tried_again():
    config = config_of()
    needs = ShardNeeds(1, 1.0, 1.0)
    machines = [Machine("node", 8, 1, 8, 1, str(number)) for number in range(3)]
    memory = SimpleNamespace(of=lambda now, nodes: dict.fromkeys(nodes, FreeMemory(100 * GIB, (80 * GIB,))))
    events = []
    layouts = Layouts(config, needs, memory, events.append)
    layouts.note_room(0, machines[:2])
    assert layouts.smaller_launch(0, machines[:2], config) is None
    layouts.launching(100, layouts.smaller_launch(100, machines[:2], config))
    assert layouts.give_up_untried()

    assert layouts.smaller_launch(200, machines[:2], config) is None
    assert layouts.remark.endswith("a launch with 2 stages has failed")
    assert [type(event).__name__ for event in events] == ["FewerStages", "StagesKept"]
    assert layouts.smaller_launch(300, machines, config).layout.stages == 3


def test_a_driver_that_has_seen_only_one_step_does_not_give_up_many_for_nothing():
    machines = [Machine("node", 8, 1, 8, 1, str(number)) for number in range(3)]
    memory = SimpleNamespace(of=lambda now, nodes: dict.fromkeys(nodes, FreeMemory(100 * GIB, (80 * GIB,))))
    layouts = Layouts(config_of(), ShardNeeds(1, 1.0, 1.0), memory, lambda event: None)
    layouts.note_step(0, SimpleNamespace(step=700, seconds=10.0))  # it has attached to a run that stands still
    layouts.note_room(0, machines)
    assert layouts.why_shrink(1000, machines, Setback(0))
    assert not layouts.why_shrink(1000, machines, Setback(300))


def test_a_run_says_that_it_keeps_its_stages_for_the_steps_that_a_warning_has_saved():
    machines = [Machine("node", 8, 1, 8, 1, str(number)) for number in range(3)]
    memory = SimpleNamespace(of=lambda now, nodes: dict.fromkeys(nodes, FreeMemory(100 * GIB, (80 * GIB,))))
    events = []
    layouts = Layouts(config_of(), ShardNeeds(1, 1.0, 1.0), memory, events.append)
    layouts.note_room(0, machines)
    status = SimpleNamespace(commit=7, checkpoint=(0, 5), snapshot_commit=4, has_outlasted_warning=True)
    assert not any(layouts.why_shrink(now, machines, setback(status, 0)) for now in (1000, 2000))
    assert [type(event).__name__ for event in events] == ["StagesKept"]
    assert "has saved step 7 only in a snapshot" in layouts.remark
    status.checkpoint = (0, 7)
    assert layouts.why_shrink(3000, machines, setback(status, 0))


def test_the_report_draws_only_the_stages_that_the_run_has_now():
    def launch(time, *cuts):
        return [
            {"stage": stage, "first_layer": first, "last_layer": last, "head": last == 4, "first_seen": time}
            for stage, (first, last) in enumerate(itertools.pairwise(cuts))
        ]

    first = launch(0, 0, 1, 3, 4)
    smaller = launch(1, 0, 2, 4)
    last = launch(2, 0, 1, 3, 4)
    assert of_newest_layout(first + smaller) == smaller
    assert of_newest_layout(first + smaller + last) == first + last
