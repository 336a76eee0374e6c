"""Weight gradients are computed after the input's gradient, one at a time, and equal those of torch."""

from __future__ import annotations

import weakref

import numpy as np
import pytest
import torch

from sharding.config import ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.model.loss import mean_cross_entropy
from sharding.model.stage import whole_model
from sharding.parallel import weight_gradients
from sharding.plan import loss_chunks
from sharding.plan.partition import partition
from sharding.train_config import ScheduleName, TrainConfig
from tests.sharding.support.engines import build_engine

pytestmark = pytest.mark.usefixtures("one_rank")
MODEL = ModelConfig(vocab_size=64, hidden_size=32, num_layers=2, num_heads=4, num_kv_heads=2, intermediate_size=48)
SGD = OptimizerConfig(name="sgd", lr=0.1, max_grad_norm=0.0)
SAMPLE = np.random.default_rng(0).integers(0, 64, (2, 9)).astype(np.int32)
X, LABELS = SAMPLE[:, :-1], np.ascontiguousarray(SAMPLE[:, 1:])


def by_name(engine: StageEngine, flat: np.ndarray) -> dict[str, np.ndarray]:
    """Return the parameters' parts of a flat vector."""
    found, at = {}, 0
    for name, shape in engine.inventory().items():
        found[name] = flat[at : at + int(np.prod(shape))].reshape(shape)
        at += int(np.prod(shape))
    return found


@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.parametrize("zero", [0, 3])
def test_gradients_equal_those_of_torch(zero: int, checkpointing: bool) -> None:
    local = LocalConfig(zero_stage=zero, device="cpu", activation_checkpointing=checkpointing)
    engine = build_engine(SGD, model=MODEL, local=local)
    engine.loss((0, 0), X, LABELS, 1.0)
    engine.finish_weight_gradients((0, 0))
    whole = whole_model(MODEL, 0)
    torch.autograd.backward(mean_cross_entropy(whole(torch.from_numpy(X).long()), torch.from_numpy(LABELS).long()))
    found = by_name(engine, engine.export_gradient())
    for name, parameter in whole.named_parameters():
        assert parameter.grad is not None
        assert np.abs(found[name] - parameter.grad.numpy()).max() <= 1e-6 * parameter.grad.abs().max().item(), name


@pytest.mark.parametrize("zero", [1, 3])
def test_large_gradients_are_added_in_place_and_many_logits_come_in_chunks(zero, monkeypatch) -> None:
    engine = build_engine(SGD, model=MODEL, local=LocalConfig(zero_stage=zero, device="cpu"))

    def step() -> tuple[list[float], np.ndarray]:
        engine.discard()  # the sums keep their values, which must not count
        losses = [engine.loss((0, index), X, LABELS, 0.3 + index).loss for index in (0, 1, 1)]
        return [*losses, engine.evaluate(X, LABELS)], engine.export_gradient()

    losses, gradient = step()
    monkeypatch.setattr(loss_chunks, "FEW_LOGITS", 1)
    monkeypatch.setattr(weight_gradients, "MIN_IN_PLACE", 0)
    monkeypatch.setattr(weight_gradients, "weight_gradient", None)
    found_losses, found = step()
    assert found_losses == pytest.approx(losses, rel=1e-6)
    assert np.abs(found - gradient).max() <= 1e-6 * np.abs(gradient).max()


def test_with_zero_bubble_the_gradient_of_the_input_does_not_wait_for_weight_gradients() -> None:
    train = TrainConfig(num_microbatches=2, schedule=ScheduleName.ZERO_BUBBLE)
    stage, local = partition(MODEL, 2)[1], LocalConfig(device="cpu")
    last = StageEngine(EngineSpec(model=MODEL, stage=stage, optimizer=SGD, local=local, train=train))
    x = np.random.default_rng(1).normal(size=(2, 8, 32)).astype(np.float32)
    first, second = (last.loss((0, index), (x,), LABELS, 1.0).gradient for index in (0, 1))
    assert first is not None and second is not None and np.array_equal(first[0], second[0]) and first[0].any()
    so_far = by_name(last, last._accumulator.export().numpy())
    early = {name for name, values in so_far.items() if values.any()}
    assert early == {*("norm.weight", "layers.1.attention_norm.weight", "layers.1.ffn_norm.weight", "head.weight")}
    last.finish_weight_gradients((0, 0))
    once = by_name(last, last._accumulator.export().numpy().copy())
    twice = by_name(last, last.export_gradient())
    assert all(values.any() for values in once.values())
    assert all(np.array_equal(twice[name], 2 * once[name]) for name in once if name not in early)


@pytest.mark.parametrize("checkpointing", [False, True])
def test_one_weight_gradient_exists_at_a_time(checkpointing: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    local = LocalConfig(zero_stage=2, device="cpu", activation_checkpointing=checkpointing)
    engine = build_engine(SGD, model=MODEL, local=local)
    product, made = weight_gradients.weight_gradient, list[weakref.ref[torch.Tensor]]()

    def watched(x: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
        assert not [one for one in made if one() is not None]
        values = product(x, gradient)
        made.append(weakref.ref(values))
        return values

    monkeypatch.setattr(weight_gradients, "weight_gradient", watched)
    engine.loss((0, 0), X, LABELS, 1.0)
    engine.finish_weight_gradients((0, 0))
    assert len(made) == 15  # seven in each of two layers, and the head


def test_with_blocks_that_are_compiled_as_a_whole_torch_computes_the_weight_gradients() -> None:
    whole = whole_model(MODEL, 0)
    recorded = weight_gradients.WeightGradients(whole, lambda *_: pytest.fail(), at_once=True, compiled=True)
    with recorded.recording((0, 0)):
        whole(torch.from_numpy(X).long()).sum().backward()
    assert all(name not in recorded and one.grad is not None for name, one in whole.named_parameters())


def test_a_recomputed_block_skips_its_last_product(monkeypatch: pytest.MonkeyPatch) -> None:
    engine = build_engine(SGD, model=MODEL, local=LocalConfig(device="cpu", activation_checkpointing=True))
    linear, products = torch.nn.functional.linear, []
    monkeypatch.setattr(torch.nn.functional, "linear", lambda *given: products.append(1) or linear(*given))
    engine.loss((0, 0), X, LABELS, 1.0)
    assert len(products) == 2 * (7 + 6) + 1


def test_a_discarded_microbatch_leaves_no_weight_gradient() -> None:
    engine = build_engine(SGD, model=MODEL)
    engine.loss((0, 0), X, LABELS, 1.0)
    engine.discard()
    assert not engine.export_gradient().any()
