"""Muon in the engine trains like torch's own, and orthogonalises each hidden matrix once."""

from __future__ import annotations

from collections import Counter
from functools import cache

import numpy as np
import pytest
import torch
from torch import Tensor

from sharding.config import ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.model.loss import mean_cross_entropy
from sharding.model.stage import whole_model
from sharding.optimizers import matrix_updates
from sharding.optimizers.matrix_updates import MatrixUpdates, share_matrices
from sharding.parallel.group import RankGroup
from sharding.parallel.local_ranks import LocalRanks
from tests.sharding.support.engines import build_engine, parameters
from tests.sharding.support.threads import ThreadRanks

pytestmark = pytest.mark.usefixtures("one_rank")
MODEL = ModelConfig(vocab_size=64, hidden_size=32, num_layers=2, num_heads=4, num_kv_heads=2, intermediate_size=48)
MUON = OptimizerConfig(name="muon", lr=3e-3, max_grad_norm=0.0, schedule="constant", warmup_steps=0)
STEPS = 20
MATRIX = "layers.1.ffn.up.weight"
SHAPES = {"wide": (4, 9), "tall": (9, 4), "square": (6, 6), "small": (2, 3), "smaller": (2, 2)}


def sample(step: int) -> np.ndarray:
    """Return the data of a step, [B, T + 1]."""
    return np.random.default_rng(step).integers(0, 64, (4, 17)).astype(np.int32)


@cache
def by_torch() -> tuple[list[float], dict[str, Tensor]]:
    """Train with `torch.optim.Muon` and `torch.optim.AdamW`; return the losses and the final parameters."""
    whole = whole_model(MODEL, 0)
    hidden, rest = list[Tensor](), list[dict[str, object]]()
    for name, one in whole.named_parameters():
        if name.startswith("layers.") and one.ndim == 2:
            hidden.append(one)
        else:
            rest.append({"params": [one], "weight_decay": MUON.weight_decay * (one.ndim == 2)})
    optimizers = (
        torch.optim.Muon(hidden, lr=MUON.lr, weight_decay=MUON.weight_decay, adjust_lr_fn="match_rms_adamw"),
        torch.optim.AdamW(rest, lr=MUON.lr, betas=(MUON.beta1, MUON.beta2), eps=MUON.eps),
    )
    losses = []
    for step in range(STEPS):
        ids = torch.from_numpy(sample(step)).long()
        loss = mean_cross_entropy(whole(ids[:, :-1]), ids[:, 1:])
        whole.zero_grad()
        torch.autograd.backward(loss)
        for optimizer in optimizers:
            optimizer.step()
        losses.append(loss.item())
    return losses, {name: one.detach() for name, one in whole.named_parameters()}


def train(engine: StageEngine, step: int) -> float:
    """Train one step; return its loss."""
    ids = sample(step)
    loss = engine.loss((step, 0), ids[:, :-1], np.ascontiguousarray(ids[:, 1:]), 1.0).loss
    engine.apply(engine.export_gradient(), 1.0, step)
    return loss


@pytest.mark.slow
@pytest.mark.parametrize("zero", [0, 1, 2, 3])
def test_training_equals_that_with_the_muon_of_torch(zero: int, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(torch.Tensor, "bfloat16", torch.Tensor.float)  # torch computes in bfloat16, which rounds to 1 %
        patch.setattr(torch, "bfloat16", torch.float32)  # newer releases convert by the type
        losses, expected = by_torch()
    engine = build_engine(MUON, zero=zero, model=MODEL)
    assert [train(engine, step) for step in range(STEPS)] == pytest.approx(losses, rel=1e-5)
    for name, values in parameters(engine).items():
        assert np.abs(values - expected[name].numpy()).max() < 1e-4 * np.abs(values).max(), name


@pytest.mark.parametrize("zero", [0, 3])
def test_each_hidden_matrix_is_orthogonalised_once_in_a_step(zero: int, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = Counter[tuple[int, ...]]()

    def counted(matrix: Tensor) -> Tensor:
        seen[tuple(matrix.shape)] += 1
        return matrix.double()

    monkeypatch.setattr(matrix_updates, "orthogonalized", counted)
    engine = build_engine(MUON, zero=zero, model=MODEL)
    train(engine, 0)
    # In each of two layers: q and out, k and v, gate and up, down.
    assert seen == {(32, 32): 4, (16, 32): 4, (48, 32): 4, (32, 48): 2}


@pytest.mark.parametrize("world_size", [2, 3])
def test_local_ranks_share_the_matrices_and_get_all_updates(world_size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    gradients = {name: torch.randn(shape, generator=torch.Generator().manual_seed(0)) for name, shape in SHAPES.items()}

    def work(rank: int, ranks: int = world_size) -> tuple[dict[str, Tensor], set[str], dict[str, Tensor]]:
        updates = MatrixUpdates(SHAPES, 0.9, LocalRanks(rank, RankGroup(rank, (1.0,) * ranks)))
        for _ in range(2):
            for name, gradient in gradients.items():
                updates.take(name, gradient)
            found = dict(updates.compute())
        return found, set(updates._momenta), {name: updates.momentum(name) for name in SHAPES}

    alone, _, momenta = work(0, 1)
    ranks = ThreadRanks(world_size)
    monkeypatch.setattr(matrix_updates, "dist", ranks)
    results = ranks.all(work)
    assert sorted(name for _, own, _ in results for name in own) == sorted(SHAPES)
    for found, own, kept in results:
        assert own
        assert all(torch.equal(found[name], alone[name]) for name in SHAPES)
        assert all(torch.equal(kept[name], momenta[name]) for name in SHAPES)


def test_matrices_are_shared_by_the_work_that_they_take() -> None:
    shared = share_matrices({"a": (64, 64), "b": (32, 64), "c": (64, 32), "d": (32, 32), "e": (32, 32)}, 2)
    assert shared == {"a": 0, "b": 1, "c": 1, "d": 1, "e": 1}


def test_the_momentum_is_part_of_the_state() -> None:
    engine = build_engine(MUON, model=MODEL)
    gradients = [np.full(engine.parameters_count, value, np.float32) for value in (1.0, 3.0)]
    for step, gradient in enumerate(gradients):
        engine.apply(gradient, 0.5, step)
    state = {one.name: values for one, values in engine.named_state()}
    # 0.95 * (0.05 * 0.5 * 1) + 0.05 * 0.5 * 3
    assert state[f"optimizer.momentum_buffer.{MATRIX}"].numpy() == pytest.approx(np.full((48, 32), 0.09875))
    assert f"optimizer.exp_avg.{MATRIX}" not in state and "optimizer.exp_avg.head.weight" in state
