"""The stage engine with one rank, with every `local.zero_stage`, against plain torch.

Every run holds: 1F1B order with two microbatches in flight, a repeated microbatch, a discarded step, and a step in
which this replica counted nothing.
"""

from __future__ import annotations

from typing import Literal

import pytest

from sharding.config import CodecConfig
from sharding.plan.partition import partition, stage_parameters
from tests.sharding.support import audit
from tests.sharding.support.pipeline import MODEL, STEPS, Pipeline, optimizer, reference

pytestmark = pytest.mark.usefixtures("one_rank")


@pytest.mark.slow
@pytest.mark.parametrize(("name", "bound"), [("sgd", 1e-5), ("adamw", 1e-4)])
@pytest.mark.parametrize("zero", [0, 1, 2, 3])
def test_every_zero_stage_equals_plain_torch(zero: int, name: str, bound: float) -> None:
    losses, parameters = reference(name)
    pipeline = Pipeline(zero, optimizer(name))
    for step in range(STEPS):
        assert pipeline.train(step) == pytest.approx(losses[step], rel=1e-5), step
    assert pipeline.error(parameters) < bound
    assert [len(engine.export_gradient()) for engine in pipeline.engines] == [
        engine.parameters_count for engine in pipeline.engines
    ]


@pytest.mark.slow
@pytest.mark.parametrize("integers", ["int8", "int4"])
def test_with_quantized_tensors_between_stages_it_equals_plain_torch_with_the_same_codec(
    integers: Literal["int8", "int4"],
) -> None:
    codec = CodecConfig("quantized", forward=integers, backward=integers, block_size=16)
    losses, parameters = reference("sgd", codec)
    pipeline = Pipeline(1, optimizer("sgd"), codec=codec)
    for step in range(STEPS):
        assert pipeline.train(step) == pytest.approx(losses[step], rel=1e-5), step
    assert pipeline.error(parameters) < 1e-5
    assert pipeline.error(reference("sgd")[1]) > 1e-4, "the codec is in use"


@pytest.mark.slow
def test_a_microbatch_counted_twice_changes_the_parameters() -> None:
    wrong = Pipeline(0, optimizer("sgd"))
    for step in range(STEPS):
        wrong.train(step, double=step == 1)
    assert wrong.error(reference("sgd")[1]) > 1e-3


@pytest.mark.parametrize("zero", [0, 1, 2, 3])
def test_a_process_constructs_its_own_stages_and_nothing_else(zero: int) -> None:
    with audit.recording():
        Pipeline(zero, optimizer("sgd"))
    assert audit.constructed_elements() == sum(stage_parameters(MODEL, stage) for stage in partition(MODEL, 2))


def test_the_hash_of_the_parameters_changes_with_them_and_not_with_the_zero_stage() -> None:
    one, other = Pipeline(0, optimizer("sgd")), Pipeline(1, optimizer("sgd"))
    before = one.engines[0].parameter_hash()
    assert other.engines[0].parameter_hash() == before != one.engines[1].parameter_hash()
    for step in range(2):
        one.train(step)
    assert one.engines[0].parameter_hash() != before
