"""The seconds of a microbatch on a known card."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.labs.published import RUNS, planned_tokens_per_s
from orchestrator.config.loading import load
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.planning.layouts.pass_times import PassTimes
from orchestrator.planning.layouts.placement import stages_of
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.known_cards import GPUS, card_of
from orchestrator.planning.machines.participant import PlannedParticipant
from sharding.plan.partition import whole_stage

*_, MIDDLE, _, _, _, LAST = stages_of([6, 13, 13, 13, 13, 13, 13, 12])


def machine(name, memory_gib=None):
    memory = (memory_gib or GPUS[name].memory_gib) * 2**30
    return PlannedParticipant(name, 1e14, memory, on_gpu=True, card=card_of(name))


def shipped(*settings):
    return StageCosts(load(str(RUN_CONFIGS / "open_3b.yaml"), list(settings)))


def decoder(layers, width, heads, kv_heads, columns, ids):
    sizes = {"num_layers": layers, "hidden_size": width, "num_heads": heads, "num_kv_heads": kv_heads}
    sizes |= {"intermediate_size": columns, "vocab_size": ids}
    return [f"model.{name}={value}" for name, value in sizes.items()]


@pytest.mark.parametrize(
    ("model", "seq_len", "published"),
    [
        pytest.param(decoder(24, 896, 14, 2, 4864, 151_936), 1024, 40_000, id="Qwen2.5 0.5B with LLMQ's own kernels"),
        # Its two matrices of 5,120 columns have the parameters of three with 3,413.
        pytest.param(decoder(20, 1280, 10, 10, 3413, 65_536), 2048, 38_000, id="nanochat of depth 20, compiled"),
    ],
)
def test_the_eager_path_is_planned_slower_than_fused_kernels_on_an_rtx_4090_but_not_much(model, seq_len, published):
    costs = StageCosts(load(None, [*model, f"train.seq_len={seq_len}", "local.dtype=bf16"]))
    sequences = 8192 // seq_len
    tokens_per_s = 8192 / costs.microbatch_s(whole_stage(costs.model), machine("rtx-4090"), sequences)
    assert 0.65 * published < tokens_per_s < published


def test_a_card_recomputes_only_what_it_has_no_room_for():
    costs = shipped()
    always = shipped("local.activation_checkpointing=true")
    never = shipped("local.activation_checkpointing=false")
    small, usual, huge = (machine("rtx-4090", memory_gib) for memory_gib in (8, 24, 1000))
    assert costs.microbatch_s(LAST, usual) == never.microbatch_s(LAST, usual) < always.microbatch_s(LAST, usual)
    assert costs.microbatch_s(MIDDLE, small) == always.microbatch_s(MIDDLE, usual)
    assert costs.microbatch_s(MIDDLE, huge) == never.microbatch_s(MIDDLE, usual)
    assert costs.microbatch_s(MIDDLE, usual, in_flight=8) < costs.microbatch_s(MIDDLE, usual, in_flight=32)


def test_memory_traffic_costs_time_and_a_measured_speed_stands_as_it_is():
    costs = shipped()
    card = machine("rtx-4090")
    narrow = replace(card, card=replace(card.card, bytes_per_s=card.card.bytes_per_s / 2))
    measured = replace(card, card=None)
    work = costs.card_work(MIDDLE, costs.keeping(MIDDLE, card.memory, 1), 1)
    seconds = PassTimes(costs, [card, narrow, measured]).microbatch_s(MIDDLE, 1)
    assert seconds[1] - seconds[0] == pytest.approx(work.other_bytes / (0.9 * 1008e9))
    assert seconds[2] == pytest.approx(4096 * costs.of(MIDDLE).flops / 1e14 + 13 * 0.0015)


@pytest.mark.parametrize("name", RUNS)
def test_a_box_is_planned_about_as_fast_as_a_published_run_with_its_settings(name):
    assert planned_tokens_per_s(RUNS[name]) == pytest.approx(RUNS[name].tokens_per_s, rel=0.12)
