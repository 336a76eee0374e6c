"""The split of a node's GPUs that a cluster job chooses, and the splits that are refused before it starts."""

from dataclasses import replace

import pytest

from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.planning.planner import make_plan
from sharding.plan.splits import Degrees
from tests.orchestrator.run.test_unset_choices import cluster, fits, started

DENSE = ("model.preset=8b", "model.vocab_size=128256", "train.seq_len=4096")
MIXTURE = ("model.config=example:experts_30b", "model.vocab_size=151936", "train.seq_len=4096")
ONE_ROW = "train.microbatch_size=1"


def with_nvlink(*gpus, **sizes):
    nodes = cluster(*gpus, **sizes)
    return replace(nodes, memory={node: replace(free, has_nvlink=True) for node, free in nodes.memory.items()})


def split(config):
    return Degrees.of(config.local).split_text().replace("local.", "")


def test_enough_rows_give_data_parallelism_and_the_first_lines_say_so():
    config, lines = started(with_nvlink(8, 8), *DENSE)
    assert (config.layout.stages, config.layout.replicas, split(config)) == (1, 2, "data_parallel=8")
    assert "Each participant has local.data_parallel=8, the fastest split that fits." in lines


def test_one_long_row_is_divided_by_tokens_and_the_first_lines_say_why():
    nodes = with_nvlink(8, 8)
    config, lines = started(nodes, *DENSE, ONE_ROW, "train.seq_len=131072")
    assert (config.layout.stages, config.layout.replicas, split(config)) == (1, 2, "context_parallel=8")
    assert fits(config, nodes) and config.local.dtype == "auto"
    assert "with local.data_parallel=1, a GPU would need" in lines


def test_a_model_that_one_gpu_holds_gets_replicas_for_its_single_rows():
    config, _ = started(with_nvlink(8), "model.preset=1b", "train.seq_len=2048", ONE_ROW)
    assert (config.layout.replicas, config.local.world_size) == (8, 1)


def test_gpus_among_which_the_rows_do_not_divide_are_not_left_idle():
    config, lines = started(with_nvlink(6), *DENSE)
    assert config.local.world_size == 6 and "times as fast as with local.data_parallel=4" in lines


@pytest.mark.parametrize("name", ["data_parallel", "tensor_parallel", "context_parallel"])
@pytest.mark.parametrize("ranks", [1, 2])
def test_what_the_user_has_set_stays_and_the_rest_is_chosen(name, ranks):
    config, _ = started(with_nvlink(8), *DENSE, "train.microbatch_size=2", f"local.{name}={ranks}")
    assert getattr(config.local, name) == ranks
    assert config.layout.founders * config.local.world_size == 8


def test_a_further_stage_is_taken_if_it_is_much_faster_and_the_bus_decides_the_split():
    settings = ("model.preset=3b", "train.seq_len=2048", ONE_ROW)
    config, lines = started(cluster(8, gib=24), *settings)
    assert config.layout.stages == 2 and "With 1 stage, a step would take" in lines
    assert split(config) == "context_parallel=4"
    assert split(started(with_nvlink(8, gib=24), *settings)[0]) == "tensor_parallel=2"


def test_a_split_that_the_settings_forbid_is_not_chosen():
    config, _ = started(with_nvlink(8), *DENSE, "train.objective=dpo", "train.microbatch_size=4")
    assert config.local.row_ranks <= 2 < config.local.world_size, "both answers of a pair stay on one rank"


@pytest.mark.slow
def test_a_mixture_divides_its_experts():
    nodes = with_nvlink(8, 8, 8, 8)
    config, _ = started(nodes, *MIXTURE)
    assert config.local.expert_parallel > 1 and config.layout.founders * config.local.world_size == 32
    assert fits(config, nodes) and not config.local.sequence_parallel


@pytest.mark.slow
@pytest.mark.parametrize(("name", "kind"), [("long_8b", "context_parallel"), ("experts_30b", "expert_parallel")])
def test_the_plans_of_the_shipped_configs_have_their_kind_of_split(name, kind):
    plan = make_plan(load(str(RUN_CONFIGS / f"{name}.yaml")), str(RUN_CONFIGS / f"{name}.participants.yml"), 0)
    assert plan.best.boxes and all(box.fits and box.degrees.cards == 8 for box in plan.best.boxes)
    assert all(getattr(box.degrees, kind) > 1 for box in plan.best.boxes)


@pytest.mark.parametrize(
    ("settings", "refusal", "remedy"),
    [
        (["local.expert_parallel=2"], "use data_parallel=2", ["local.expert_parallel=1", "local.data_parallel=2"]),
        (
            ["local.overrides=[{who: stage-1, expert_parallel: 2}]"],
            r"overrides\[0\].expert_parallel=2: this model has no experts",
            ["local.overrides=[{who: stage-1, data_parallel: 2}]"],
        ),
        (["local.data_parallel=9"], "set train.microbatch_size=9", ["train.microbatch_size=9"]),
        (["local.context_parallel=16"], "use context_parallel=8 or less", ["local.context_parallel=8"]),
        (["local.context_parallel=8", "train.seq_len=4"], "use at most 4 ranks", ["local.context_parallel=4"]),
        (
            ["local.context_parallel=2", "local.device=mps"],
            "set local.context_parallel to 1",
            ["local.context_parallel=1"],
        ),
    ],
)
def test_a_refusal_names_a_setting_that_works(settings, refusal, remedy):
    with pytest.raises(ConfigError, match=refusal):
        load(None, settings)
    load(None, [*settings, *remedy])
