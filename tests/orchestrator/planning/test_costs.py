"""What a planned run costs, with the numbers worked out by hand.

The model has 256 token ids, a hidden size of 8 and two blocks. A block has 4 x 64 + 3 x 128 + 16 = 656 parameters, the
embedding 2,048 and the head 2,056. A token is 32 bytes each way, and a microbatch has 8 tokens.
"""

from __future__ import annotations

import dataclasses
import math

import pytest

from actors.shards.memory_fit import participant_memory
from actors.transport.emulation.shaping import OVERHEAD
from actors.transport.wire.frame import MAX_PAYLOAD
from orchestrator.config.loading import load
from orchestrator.config.run_config import RunConfig
from orchestrator.config.sized_model import sized_model
from orchestrator.planning.figures import participant_figures
from orchestrator.planning.layouts.forecasts import LayoutForecasts, RunLayout
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.layouts.search import find_layouts
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.run_plan import configured_run, plan_run
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.steps.pipeline_simulation import BoundaryBytes
from orchestrator.run.participants.specs import participant_spec
from sharding.plan.flops import forward_flops

FIRST, LAST = stages_of([1, 1])
LAYOUT = RunLayout((1, 1), ((1,), (0,)), microbatch_size=2, num_microbatches=6)
HOME = HomeConnection(up=1000.0, down=4000.0, delay_s=0.1)
TWO = [PlannedParticipant("ann", 1e6, connection=HOME), PlannedParticipant("ben", 2e6, connection=HOME)]


def config(*settings: str) -> RunConfig:
    model = ["hidden_size=8", "num_layers=2", "num_heads=2", "num_kv_heads=2", "intermediate_size=16"]
    train = ["steps=10", "num_microbatches=6", "microbatch_size=2", "seq_len=4"]
    layout = ["layout.stages=2", "layout.replicas=1", "layout.max_model_share=0.9", "codec.name=dense"]
    return load(None, [*(f"model.{one}" for one in model), *(f"train.{one}" for one in train), *layout, *settings])


@pytest.mark.parametrize(("settings", "ids"), [([], 256), (["data.tokenizer=bpe", "data.vocab_size=1234"], 1234)])
def test_the_size_of_the_vocabulary_follows_from_the_tokenizer(settings: list[str], ids: int) -> None:
    assert sized_model(config(*settings)).vocab_size == ids


def test_a_stage_sends_and_receives_at_each_of_its_boundaries() -> None:
    costs = StageCosts(config("model.num_layers=3"))
    found = [(cost.sent, cost.received) for cost in map(costs.of, stages_of([1, 1, 1]))]
    assert found == [(32, 32), (64, 64), (32, 32)]
    unlike = StageCosts(config("codec.name=quantized", "codec.backward=int4"))
    assert (unlike.of(FIRST).sent, unlike.of(FIRST).received) == (8 + 3, 4 + 3) == (unlike.of(LAST).received, 7)


def test_a_stage_averages_its_parameters_and_nobody_holds_too_large_a_share() -> None:
    assert StageCosts(config()).gradient_bytes(LAST) == 4 * 2712
    three = StageCosts(config("model.num_layers=3", "layout.stages=3", "layout.max_model_share=0.5"))
    assert [math.isinf(three.of(stage).memory) for stage in stages_of([1, 2])] == [False, True]
    assert not math.isinf(three.of(stages_of([3])[0]).memory), "a single stage is the whole model"


def test_a_layout_fits_just_the_memory_that_a_participant_checks_at_its_start() -> None:
    run = config("model.vocab_size=256", "local.device=cpu", "averaging.interval=4")
    needed = [participant_memory(participant_spec(run, "ann", stage, 0, "")).machine.total for stage in (1, 0)]
    for lacking, fits in ((0, True), (1, False)):
        people = [PlannedParticipant("ann", 1e6, needed[0]), PlannedParticipant("ben", 1e6, needed[1] - lacking)]
        assert LayoutForecasts(run, people).fits_memory(LAYOUT) == fits


@pytest.mark.parametrize(("recomputes", "passes"), [("false", 3), ("true", 4)])
def test_a_token_costs_its_passes_and_the_coding_of_its_values(recomputes: str, passes: int) -> None:
    costs = StageCosts(config(f"local.activation_checkpointing={recomputes}"))
    assert costs.of(FIRST).flops == passes * forward_flops(costs.model, FIRST, 4) / 4 + 16 * 150


@pytest.mark.parametrize(("microbatch_s", "computing_s"), [(0.01, 0.0085), (0.002, 0.001)])
def test_a_measured_speed_includes_the_start_of_the_blocks_up_to_half(microbatch_s: float, computing_s: float) -> None:
    costs = StageCosts(config())
    assert costs.flops_per_s(FIRST, 8 / microbatch_s) == pytest.approx(8 * costs.of(FIRST).flops / computing_s)


def test_the_step_of_a_layout_has_the_times_and_bytes_of_its_participants() -> None:
    forecasts = LayoutForecasts(config(), TWO)
    step = forecasts.step(LAYOUT)
    assert step.boundaries == [BoundaryBytes(738, 738)], "256 bytes, a header of 350 and two stages of 66"
    seconds = [8 * forecasts.costs.of(stage).flops / flops + 0.0015 for stage, flops in ((FIRST, 2e6), (LAST, 1e6))]
    assert [replica.microbatch_s for replica in step.replicas] == pytest.approx(seconds)
    assert [replica.connection.delay_s for replica in step.replicas] == pytest.approx([0.104, 0.104])
    assert (step.update_s, step.decision_bytes) == (pytest.approx(200 * 2712 / 1e6), 1800)
    planned = forecasts.forecast(LAYOUT)
    assert (planned.members, planned.tokens_per_s) == ((1, 0), 48 / planned.forecast.seconds)


def test_a_gpu_waits_for_its_host_only_with_replicas_or_offload() -> None:
    def update_ns(groups, *settings: str) -> float:
        cards = [dataclasses.replace(one, flops=1e18, on_gpu=True) for one in [*TWO, *TWO]]
        return LayoutForecasts(config(*settings), cards).step(RunLayout((1, 1), groups, 2, 6)).update_s / 2712 * 1e9

    found = update_ns(((0,), (1,))), update_ns(((0, 1), (2, 3))), update_ns(((0,), (1,)), "local.offload=cpu")
    assert found == pytest.approx((0.15, 1.55, 2.9), rel=0.01)


def test_a_microbatch_must_fit_into_a_message() -> None:
    fits = LayoutForecasts(config(), TWO).fits_message
    assert fits(MAX_PAYLOAD // 128) and not fits(MAX_PAYLOAD // 128 + 1)


def test_the_figures_of_a_participant_follow_from_its_bytes_and_its_work() -> None:
    plan = plan_run(config(), TWO, 0, lambda count: 0.0)
    planned = LayoutForecasts(config(), TWO).forecast(LAYOUT)
    first, seconds = participant_figures(planned, plan)[0], planned.forecast.seconds
    daily = 6 * 738 * OVERHEAD * 86_400 / seconds / 1e9
    shares = (6 * planned.step.replicas[0].microbatch_s / seconds, 4.428 / seconds, 1.107 / seconds)
    assert (first.name, first.stage, first.layers, first.busiest) == ("ben", 0, 1, first.uplink)
    memory = plan.costs.memory(FIRST, config().train, 1, on_gpu=False)
    assert dataclasses.astuple(first)[3:9] == pytest.approx((*shares, daily, daily, memory / 2**30))
    assert plan.tokens == 480 and plan_run(config(), TWO, 7.0, lambda count: 0.0).tokens == 7


def test_the_search_keeps_the_tokens_of_a_step_and_tries_one_stage_only_if_it_may() -> None:
    free = find_layouts(config("layout.max_model_share=1"), TWO)
    assert sorted(one.layout.stages for one in free) == [1, 2]
    assert [one.tokens for one in free] == [48, 48] and free[0].forecast.seconds < free[1].forecast.seconds
    assert [one.layout.stages for one in find_layouts(config(), TWO)] == [2]
    assert find_layouts(config(), TWO[:1]) == []


def test_the_participants_of_a_config_have_what_it_emulates_or_else_share_this_machine() -> None:
    emulated = ["emulate.up_mbps=8", "emulate.delay_ms=10", "emulate.jitter_ms=4"]
    run = config("layout.replicas=2", *emulated, "emulate.overrides=[{who: stage-1/0, tokens_per_s: 800}]")
    participants, layout = configured_run(run, lambda count: 1e9 / count)
    assert layout == RunLayout((1, 1), ((0, 1), (2, 3)), 2, 6)
    assert [one.flops for one in participants] == [2.5e8, 2.5e8, StageCosts(run).flops_per_s(LAST, 800), 2.5e8]
    assert (participants[3].name, participants[3].connection) == ("participant-4", HomeConnection.of_mbps(8, 0, 12))


def test_a_tokenizer_file_is_assumed_to_have_the_ids_of_the_preset_or_else_32000() -> None:
    run = config()
    with_file = dataclasses.replace(run, data=dataclasses.replace(run.data, tokenizer="tokenizer.json"))
    assert sized_model(with_file).vocab_size == 32_000
    assert sized_model(dataclasses.replace(run, model=dataclasses.replace(run.model, vocab_size=300))).vocab_size == 300


def test_transform_costs_ten_products_with_a_matrix_of_its_channels() -> None:
    """It keeps all 8 channels."""
    assert StageCosts(config("codec.name=transform")).of(FIRST).flops - StageCosts(config()).of(FIRST).flops == 1280


def test_a_step_waits_until_transform_has_learned_of_which_a_gpu_leaves_a_part_to_the_host() -> None:
    """A table has 514 rows. Each direction takes 6 x 8 x (514 x 8 + 2 x 64) FLOPs."""
    dense, transform = (LayoutForecasts(config(f"codec.name={name}"), TWO) for name in ("dense", "transform"))
    assert transform.step(LAYOUT).update_s - dense.step(LAYOUT).update_s == pytest.approx(2 * 203_520 / 0.25e6)
    assert transform.costs.update_s(LAST, 1e12) == pytest.approx(2 * 203_520 / 70e9 + 200 * 2712 / 1e12)
    assert transform.costs.update_s(LAST, 1e18) == pytest.approx(2 * 203_520 * 2.8 / 0.64e12, rel=1e-4)
    assert transform.estimate(LAYOUT.layers, LAYOUT.groups, [6])[0] > transform.step(LAYOUT).update_s


def test_muon_costs_five_iterations_of_exact_products() -> None:
    """A block has four matrices of 8 x 8, and three of 8 x 16."""
    muon, adamw = (StageCosts(config(f"optimizer.name={name}")).update_s(LAST, 1.0) for name in ("muon", "adamw"))
    assert muon - adamw == 3 * 5 * 2 * (4 * 64 * 24 + 3 * 64 * 40)


def test_a_speed_from_another_run_is_the_mean_over_its_stages() -> None:
    costs = StageCosts(config())
    mean = (costs.flops_per_s(FIRST, 100.0) + costs.flops_per_s(LAST, 100.0)) / 2
    assert costs.mean_flops_per_s(2, 100.0) == costs.mean_flops_per_s(5, 100.0) == pytest.approx(mean)
