"""What a microbatch of the open run asks of a card, at the real width."""

from __future__ import annotations

import pytest

from benchmarks.card.command import CARD_BYTES, shipped
from benchmarks.card.counts import microbatch_work
from sharding.plan.partition import partition

BLOCK = 2 * 1536 * 1536 + 2 * 1536 * 512 + 3 * 1536 * 4608


@pytest.mark.slow
def test_a_block_recomputes_all_but_its_last_product_and_the_host_waits_six_times():
    config = shipped("local.activation_checkpointing=true")
    work = microbatch_work(config, partition(config.model, 96, [1] * 96)[1], CARD_BYTES)
    assert work.flops["products"] == 2 * 4096 * (4 * BLOCK - 1536 * 4608)
    assert work.waits <= 6
