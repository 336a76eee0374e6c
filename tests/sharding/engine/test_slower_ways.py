"""The line about a shard that has less memory than planned, for the first stage of Llama 3 8B on eight cards."""

from __future__ import annotations

import pytest

from orchestrator.config.loading import load
from sharding.engine import slower_ways
from sharding.plan.memory import Microbatches
from sharding.plan.partition import partition

GIB = 1 << 30
SETTINGS = [
    *("model.preset=8b", "model.vocab_size=128256", "layout.stages=4", "layout.replicas=1", "codec.name=quantized"),
    *("local.data_parallel=8", "local.dtype=bf16", "local.activation_checkpointing=auto"),
    *("train.microbatch_size=8", "train.num_microbatches=128", "train.seq_len=4096"),
]


@pytest.fixture
def line(monkeypatch):
    monkeypatch.setattr(slower_ways, "_seconds_per_byte", lambda device: 1 / 14e9)

    def with_room(room_gib, planned_gib, *settings):
        run = load(None, [*SETTINGS, *settings])
        stage = partition(run.model, 4, [8, 8, 8, 8])[0]
        work = Microbatches(8, 4096, 1)
        return slower_ways.slower_way(run, stage, "cuda", work, round(room_gib * GIB), round(planned_gib * GIB))

    return with_room


def test_a_shard_with_the_planned_memory_or_more_says_nothing(line):
    assert line(9, 9) == line(12, 9) == ""


@pytest.mark.parametrize("planned_gib", [7, 9])
def test_gradients_that_travel_for_every_microbatch_are_named_with_their_cost(line, planned_gib):
    """The stage has 2.27 billion parameters. The whole sum takes 7/8 of their 9.08 GB more, which is 7.40 GiB."""
    found = line(7, planned_gib)
    assert found.startswith("lacks 0.40 GiB on a GPU to keep the sum of its gradients")
    assert "9.08 GB for every microbatch" in found and "83.0 s a step" in found


def test_so_are_weights_that_zero_3_gathers_again_against_the_plan(line):
    assert "to keep its weights gathered" in line(9, 14, "local.zero_stage=3")
    assert line(9, 9, "local.zero_stage=3") == ""


def test_so_are_blocks_that_are_recomputed_against_the_plan(line):
    """Eight blocks take 24 forward passes' time, and recomputing all of them 8 more."""
    found = line(7.5, 20)
    assert "12.50 GiB less free" in found and "recomputes 8 of its 8 blocks instead of 0" in found
    assert found.endswith("about 33% longer")
