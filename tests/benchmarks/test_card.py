"""What a microbatch of the open run asks of a card, at the real width."""

from __future__ import annotations

import pytest

from benchmarks.card.command import CARD_BYTES, shipped
from benchmarks.card.counts import microbatch_work
from orchestrator.planning.layouts.stage_costs import StageCosts
from sharding.plan.partition import partition

BLOCK = 2 * 1536 * 1536 + 2 * 1536 * 512 + 3 * 1536 * 4608


def assert_planned(config, stage, work):
    costs = StageCosts(config)
    planned = costs.card_work(stage, costs.keeping(stage, CARD_BYTES, sequences=1), sequences=1)
    assert planned.product_flops == work.flops["products"]
    assert planned.attention_flops == pytest.approx(work.flops["attention"], rel=0.01)
    assert planned.fp32_flops == pytest.approx(work.flops["fp32"], rel=0.01)
    assert planned.other_bytes == pytest.approx(work.other_bytes, rel=0.05)
    assert planned.offloaded_bytes == pytest.approx(work.copied_bytes, abs=15e6), "the messages come on top"


@pytest.mark.slow
def test_a_block_recomputes_all_but_its_last_product_and_the_host_waits_six_times():
    config = shipped("local.activation_checkpointing=true")
    stage = partition(config.model, 96, [1] * 96)[1]
    work = microbatch_work(config, stage, CARD_BYTES)
    assert work.flops["products"] == 2 * 4096 * (4 * BLOCK - 1536 * 4608)
    assert work.waits <= 6
    assert_planned(config, stage, work)


@pytest.mark.slow
def test_the_plan_counts_what_a_last_stage_asks_of_a_card_that_keeps_all_its_blocks():
    config = shipped()
    stage = partition(config.model, 48, [2] * 48)[-1]
    assert_planned(config, stage, microbatch_work(config, stage, CARD_BYTES))
