"""What a command chooses from its hardware: the types and kernels on GPUs, and the layout of a cluster job."""

from dataclasses import replace

import pytest
import yaml

from actors.interface.spec import step_setup
from actors.shards.memory_fit import FreeMemory
from actors.steps.shared.save_costs import follows_cost
from orchestrator.cli.main import main
from orchestrator.run.cluster.machines import Machine
from orchestrator.run.cluster.memory_check import check_memory, recomputing
from orchestrator.run.cluster.shard_resources import choose_resources
from orchestrator.run.participants.specs import initial_specs
from orchestrator.run.preparation.continued_config import load_for
from orchestrator.run.preparation.snapshot_room import tell_of_missing_copies
from orchestrator.run.preparation.start_notes import layout_lines
from orchestrator.run.preparation.survey import Survey
from orchestrator.run.preparation.unset_choices import with_choices
from sharding.plan.steering import Change

GIB = 1 << 30
TWO_STAGES = ("layout.stages=2", "layout.replicas=1")


def cluster(*gpus, gib=80, has_bf16=True, host_gib=2000, disk_gib=10_000):
    """Return a head without CPUs, and a node for each number of GPUs."""
    nodes = [Machine(f"n{at}", 64, count, 64, count, f"n{at}") for at, count in enumerate(gpus)]
    memory = {
        one.node_id: FreeMemory(host_gib * GIB, (gib * GIB,) * one.gpus if gib else (), has_bf16) for one in nodes
    }
    return Survey([Machine("head", 0, 0, 0, 0, "head"), *nodes], memory, dict.fromkeys(memory, disk_gib * GIB))


def started(nodes, *settings, command="train"):
    """Return the config with which the run starts, and its first lines."""
    lines = []
    config = load_for(command, None, ["run_id=r", "model.vocab_size=256", *settings])
    return with_choices(config, lambda: nodes, lines.append), "\n".join(lines)


def types(config):
    return config.local.dtype, config.codec.dtype, config.local.compile


def shape(config):
    return config.layout.stages, config.layout.replicas, config.local.data_parallel


@pytest.mark.parametrize(
    ("nodes", "settings", "expected"),
    [
        (cluster(2), [], ("auto", "bf16", "auto")),
        (cluster(0), [], ("model", "model", False)),
        (cluster(2), ["local.device=cpu"], ("model", "model", False)),
        (cluster(2, has_bf16=False), [], ("auto", "model", "auto")),
        (cluster(2, gib=0), [], ("auto", "model", "auto")),  # GPUs that Ray has, but no driver
        (cluster(), ["ray.accelerator_type=H100"], ("auto", "bf16", "auto")),
        (cluster(), ["ray.accelerator_type=T4"], ("auto", "model", "auto")),
        (cluster(2), ["model.dtype=fp32"], ("model", "model", "auto")),
        (cluster(2), ["local.dtype=model"], ("model", "model", "auto")),
        (cluster(2), ["local.dtype=fp32"], ("fp32", "model", "auto")),
        (cluster(2), ["local.dtype=bf16"], ("bf16", "bf16", "auto")),
        (cluster(2), ["codec.dtype=fp32", "local.compile=false"], ("auto", "fp32", False)),
        (cluster(2), ["mesh.profile=wan"], ("auto", "model", "auto")),
    ],
)
@pytest.mark.parametrize("command", ["train", "simulate"])
def test_only_gpus_get_other_defaults_and_what_the_user_has_set_wins(command, nodes, settings, expected):
    config, _ = started(nodes, *TWO_STAGES, *settings, command=command)
    assert types(config) == expected


def test_the_reference_stays_in_fp32():
    config, lines = started(cluster(2), command="reference")
    assert types(config) == ("model", "model", False) and not lines


@pytest.mark.parametrize(
    "settings",
    [
        ["local.overrides=[{who: stage-1, device: cpu}]"],
        ["local.device=cpu", "local.overrides=[{who: stage-0, device: cuda}]"],
    ],
)
def test_a_participant_on_the_cpu_computes_and_receives_fp32_beside_gpus(settings):
    config, _ = started(cluster(2), *TWO_STAGES, *settings)
    assert [spec.local.dtype for spec in initial_specs(config)] == ["auto", "model"]
    assert config.codec.dtype == "model"


def test_the_first_lines_name_the_choices_and_the_settings_that_undo_them():
    config, lines = started(cluster(2), *TWO_STAGES)
    assert "bf16 between stages" in lines
    assert "ZeRO 2, bf16." in "\n".join(layout_lines(config))
    undone, silence = started(cluster(2), *TWO_STAGES, *lines.partition("set ")[2].rstrip(".").split())
    assert types(undone) == ("fp32", "fp32", False) and not silence


@pytest.mark.parametrize(
    ("nodes", "settings", "expected"),
    [
        (cluster(1), [], (1, 1, 1)),
        (cluster(8), [], (1, 1, 8)),
        (cluster(8, 8), [], (1, 2, 8)),
        (cluster(1, 1, 1), [], (1, 3, 1)),
        (cluster(6), [], (1, 3, 2)),  # eight rows do not divide among six ranks
        (cluster(8, 4), [], (1, 3, 4)),
        (cluster(8), ["train.microbatch_size=1"], (1, 8, 1)),
        (cluster(8), ["train.microbatch_size=1", "train.num_microbatches=3"], (1, 3, 1)),
        (cluster(8), ["layout.replicas=2"], (1, 2, 4)),
        (cluster(1), ["layout.replicas=2"], (1, 2, 1)),
        (cluster(8), ["local.data_parallel=8"], (1, 1, 8)),
        (cluster(8), ["local.tensor_parallel=2"], (1, 1, 4)),
        (cluster(1, 1, 1, 1), ["layout.max_replicas=3"], (1, 3, 1)),
        (cluster(1, 1, 1, 1), ["averaging.interval=10"], (1, 2, 1)),
        (cluster(0), [], (1, 2, 1)),
        (cluster(0, 0, 0), [], (1, 3, 1)),
        (cluster(), ["local.device=cuda"], (4, 2, 1)),
        (cluster(8), ["layout.stages=2"], (2, 2, 2)),
        (cluster(8), ["layout.stages=2", "layout.max_replicas=4"], (2, 2, 1)),
        (cluster(8), ["layout.stages=2", "layout.spares=1"], (2, 2, 1)),
        (cluster(8), ["layout.stages=2", "local.tensor_parallel=1"], (2, 2, 1)),
        (cluster(2), ["layout.stages=2"], (2, 2, 1)),
        (cluster(8), ["layout.layers_per_stage=[2,2,2,2]"], (4, 2, 1)),
        (cluster(8), ["local.overrides=[{who: stage-3, threads: 2}]"], (4, 2, 1)),
    ],
)
def test_a_small_model_gets_one_stage_and_the_other_gpus_as_ranks_and_replicas(nodes, settings, expected):
    config, _ = started(nodes, *settings)
    assert shape(config) == expected
    assert config.local.dtype == ("auto" if nodes.machines[-1].gpus or settings == ["local.device=cuda"] else "model")


def test_a_simulation_keeps_its_default_layout():
    assert shape(started(cluster(8), command="simulate")[0]) == (4, 2, 1)


def fits(config, nodes):
    """Whether the launch would accept the config, with each participant on a node of its own."""
    config = choose_resources(replace(config, local=recomputing(config.local)), config.layout.founders, nodes.machines)
    specs = initial_specs(config)
    try:
        check_memory(specs, [f"n{at}" for at in range(len(specs))], nodes.memory)
    except ValueError:
        return False
    return True


def test_a_large_model_gets_the_fewest_stages_that_pass_the_check_of_the_launch():
    nodes = cluster(*[1] * 8, gib=24)
    settings = ["model.preset=3b", "train.microbatch_size=1", "train.seq_len=1024"]
    config, lines = started(nodes, *settings)
    stages = config.layout.stages
    assert stages > 1 and config.layout.replicas == 8 // stages and fits(config, nodes)
    fewer = [f"layout.stages={stages - 1}", f"layout.replicas={8 // (stages - 1)}"]
    assert not fits(started(nodes, *settings, *fewer)[0], nodes)
    assert f"fits into {stages} stages" in lines and "a GPU would need" in lines


def test_the_ranks_of_a_node_split_a_model_that_no_single_gpu_holds():
    nodes = cluster(8, 8)
    config, _ = started(nodes, "model.preset=8b", "train.seq_len=1024")
    assert shape(config) == (1, 2, 8) and fits(config, nodes)


def test_the_launch_is_left_to_refuse_a_model_that_fits_nowhere():
    nodes = cluster(1, 1, gib=4)
    config, lines = started(nodes, "model.preset=8b")
    assert shape(config) == (2, 1, 1) and not fits(config, nodes) and "No layout" in lines


def test_a_dry_run_pins_nothing_that_the_start_would_choose(tmp_path, capsys):
    assert main(["train", "--dry-run", "local.compile=false"]) == 0
    printed = capsys.readouterr().out
    assert "layout.stages" in printed.splitlines()[0] and yaml.safe_load(printed)["local"]["compile"] is False
    (tmp_path / "run.yaml").write_text(printed)
    config = load_for("train", str(tmp_path / "run.yaml"), ["model.vocab_size=256"])
    config = with_choices(config, lambda: cluster(8), print)
    assert shape(config) == (1, 1, 8) and types(config) == ("auto", "bf16", False)


@pytest.mark.parametrize(
    ("room", "settings", "interval", "why"),
    [
        ({}, [], 10, ""),
        ({"disk_gib": 60}, [], 0, "of a disk"),
        ({"disk_gib": 60}, ["checkpoint.url=s3://bucket/run"], 10, ""),
        ({"disk_gib": 40}, ["checkpoint.url=s3://bucket/run"], 0, "all steps since the newest checkpoint"),
        ({"host_gib": 6}, [], 0, "too little memory"),
        ({"disk_gib": 60}, ["train.local_snapshot_interval=10"], 10, ""),
    ],
)
def test_unset_snapshots_are_left_out_where_they_would_crowd_a_node(room, settings, interval, why):
    config, lines = started(cluster(1, **room), "model.preset=1b", *settings)
    assert config.train.local_snapshot_interval == interval and shape(config) == (1, 1, 1)
    assert why in lines and ("no snapshots" in lines) == bool(why)


@pytest.mark.parametrize(("share", "is_told"), [(None, False), (1, False), (0.6, True)])
def test_the_user_hears_that_her_limit_forbids_copies_of_snapshots(share, is_told):
    config, _ = started(cluster(1, 1), "layout.stages=2", *([f"layout.max_model_share={share}"] if share else []))
    lines = []
    tell_of_missing_copies(config, lines.append)
    assert bool(lines) is is_told


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ([], ["train.local_snapshot_interval", "checkpoint.interval"]),
        (["checkpoint.interval=50"], ["train.local_snapshot_interval"]),
        (["train.local_snapshot_interval=10"], ["checkpoint.interval"]),
        (["train.max_spike_rollbacks=1"], ["train.local_snapshot_interval"]),
        (["faults=[kill leader at step 5]"], []),
        (["consensus.liars=1"], []),
    ],
)
def test_the_participants_learn_which_intervals_follow_their_cost(settings, expected):
    config, _ = started(cluster(0), *settings, command="simulate")
    setup = step_setup(initial_specs(config)[0])
    keys = ("train.local_snapshot_interval", "checkpoint.interval")
    assert [key for key in keys if follows_cost(setup, key)] == expected
    steered = setup.steered((Change(3, '{"checkpoint.interval": 50}'),))
    assert not follows_cost(steered, "checkpoint.interval")
