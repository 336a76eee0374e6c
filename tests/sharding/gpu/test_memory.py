"""What a stage with LoRA keeps on a pretended GPU, and how well that is estimated."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.large.gpu_memory import RECOMPUTES, Case, memory_of, saved_model
from tests.sharding.gpu.processes import on_gpus

pytestmark = pytest.mark.slow
FP32 = replace(RECOMPUTES, dtype="fp32")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """Its sizes are not those from which the estimate has its factors."""
    return saved_model(tmp_path_factory.mktemp("model"), hidden_size=256, intermediate_size=512, vocab_size=12_000)


def measured(gpu, rank, rendezvous, model, case):
    return memory_of(gpu, model, case)


@pytest.mark.parametrize("case", [Case("model", 0, FP32), Case("nf4", 1, FP32), Case("int8", 2)])
def test_waiting_activations_and_the_embedding_stay_on_the_host_as_the_estimate_says(model, case):
    (found,) = on_gpus(measured, model, case)
    assert found.estimate == pytest.approx(found.peak, rel=0.15)
    assert found.waiting < 4 * case.tokens * model.hidden_size / 2
    assert found.building < 4 * model.vocab_size * model.hidden_size


def test_an_offloaded_stage_is_never_whole_on_the_device(model):
    (whole,) = on_gpus(measured, model, Case("model", 1, FP32, 8))
    (offloaded,) = on_gpus(measured, model, Case("model", 1, replace(FP32, zero_stage=3, offload="cpu"), 8))
    assert offloaded.building < whole.building / 4


def test_the_estimate_counts_that_pinned_blocks_are_rounded_up(model):
    case = Case("int8", 1, FP32, tokens=40)
    (found,) = on_gpus(measured, model, case)
    unrounded = case.in_flight * (3 + 2) * 4 * case.tokens * model.hidden_size
    assert 1.2 * unrounded < found.pinned <= found.pinned_estimate
