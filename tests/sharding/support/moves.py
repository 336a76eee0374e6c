"""Trains engines, saves their named state, and loads it into engines with another layout."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from checkpoint.states.state_file import open_state, write_state
from sharding.config import ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.named_state import StateSlice
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.plan.partition import whole_stage
from sharding.train_config import TrainConfig

STEPS, MORE = 3, 2
BLOCK_BYTES = 1000
"""Values of most blocks belong to several tensors."""


@dataclass(frozen=True)
class Place:
    """One rank among the devices of a participant."""

    rank: int = 0
    local: LocalConfig = field(default_factory=lambda: LocalConfig(device="cpu"))
    rendezvous: str = ""


ONE = Place()
"""The only rank."""


def build(zero: int, seed: int, dtype: str, optimizer: str, place: Place) -> StageEngine:
    """Return an engine of the whole model."""
    model = ModelConfig(
        hidden_size=32, num_layers=2, num_heads=4, num_kv_heads=2, intermediate_size=48, vocab_size=64, dtype=dtype
    )
    config = OptimizerConfig(name=optimizer, lr=1e-2, max_grad_norm=0.0, momentum=0.9 * (optimizer == "sgd"))
    stage = whole_stage(model)
    local = replace(place.local, zero_stage=zero)
    return StageEngine(
        EngineSpec(
            model=model,
            stage=stage,
            optimizer=config,
            train=TrainConfig(seed=seed, steps=20, num_microbatches=1),
            local=local,
            rank=place.rank,
            rendezvous=place.rendezvous,
        )
    )


def train(engine: StageEngine, step: int) -> float:
    """Train on this rank's half of the step's data, or on both; return the loss of the whole."""
    return loss_and_norm(engine, step)[0]


def loss_and_norm(engine: StageEngine, step: int, *, keeps: bool = False) -> tuple[float, float]:
    """As `train`, with the norm of the whole gradient. With `keeps`, the gradient is never exported."""
    data = np.random.default_rng(step).integers(0, 64, (2, 9)).astype(np.int32)
    local = engine.spec.local
    world_size, rank = local.data_parallel, engine.spec.rank // local.tensor_parallel
    mine = data[rank * (2 // world_size) : (rank + 1) * (2 // world_size)]
    x, labels = np.ascontiguousarray(mine[:, :-1]), np.ascontiguousarray(mine[:, 1:])
    loss = torch.tensor(engine.loss((step, 0), x, labels, 1.0 / world_size).loss / world_size, dtype=torch.float64)
    if keeps:
        gradient = None
        square = torch.tensor(engine.keep_gradient(), dtype=torch.float64)
    else:
        gradient = engine.export_gradient()
        square = torch.from_numpy(gradient).double().square().sum()
    if local.world_size > 1:
        torch.distributed.all_reduce(loss)
        torch.distributed.all_reduce(square)
        loss /= local.tensor_parallel
    engine.apply(gradient, 1.0, step)
    return float(loss), float(square.sqrt())


def twenty_steps(zero: int, place: Place) -> list[float]:
    """Return the loss and the gradient norm of each step of SGD, in one list."""
    engine = build(zero, 0, "fp32", "sgd", place)
    return [value for step in range(20) for value in loss_and_norm(engine, step)]


def with_kept_gradient(zero: int, dtype: str, optimizer: str, place: Place) -> dict[str, Any]:
    """Train as a stage's only replica does. Return the hash of the weights, and the first norm in both ways."""
    engine = build(zero, 0, dtype, optimizer, place)
    for step in range(STEPS):
        loss_and_norm(engine, step, keeps=True)
    hashed = engine.parameter_hash()
    norms = [loss_and_norm(build(zero, 0, dtype, optimizer, place), 0, keeps=keeps)[1] for keeps in (True, False)]
    return {"hash": hashed, "norms": norms}


def after(engine: StageEngine) -> dict[str, Any]:
    """Train the next steps and return losses and parameter hashes."""
    before = engine.parameter_hash()
    losses = [train(engine, step) for step in range(STEPS, STEPS + MORE)]
    return {"before": before, "losses": losses, "after": engine.parameter_hash()}


def write(zero: int, dtype: str, optimizer: str, place: Place, folder: Path) -> dict[str, Any]:
    """Train, save the state, and continue training."""
    engine = build(zero, 0, dtype, optimizer, place)
    for step in range(STEPS):
        train(engine, step)
    state = [(one, values.clone()) for one, values in engine.named_state()]
    assert [one for one, _ in state] == list(engine.state_inventory())
    if place.rank == 0:
        folder.mkdir(parents=True, exist_ok=True)
        torch.save([(vars(one), values) for one, values in state], folder / f"{zero}.pt")
    save(engine, folder / f"{zero}.state")
    return after(engine)


def stream_that_breaks(saved: list[tuple[dict[str, Any], torch.Tensor]]) -> Iterator[tuple[StateSlice, torch.Tensor]]:
    """Yield some tensors, then fail."""
    for fields, values in saved[:3]:
        yield StateSlice(**fields), values
    raise ValueError("there is no more")


def read(source: int, zero: int, dtype: str, optimizer: str, place: Place, folder: Path) -> dict[str, Any]:
    """Load the state of ZeRO stage `source`, compare it, and continue training."""
    saved = torch.load(folder / f"{source}.pt", weights_only=True)
    engine = build(zero, 1, dtype, optimizer, place)
    if zero % 2:
        train(engine, 0)  # so that its optimizer already has a state

    def stream() -> Iterator[tuple[StateSlice, torch.Tensor]]:
        for fields, values in saved if engine.spec.local.data_parallel > 1 else reversed(saved):
            yield StateSlice(**fields), values

    first = engine.spec.rank == 0
    try:
        engine.load_named_state(stream_that_breaks(saved) if first else None)
    except ValueError as error:
        assert ("no more" if first else "its own error says why") in str(error), error
    else:
        raise AssertionError("half a state was taken for a whole one")
    engine.load_named_state(stream() if first else None)
    for (one, values), (fields, expected) in zip(engine.named_state(), saved, strict=True):
        assert vars(one) == fields
        assert values.numpy().tobytes() == expected.numpy().tobytes(), f"{one.name} differs"
    return after(engine)


def save(engine: StageEngine, path: Path) -> None:
    """Write the engine's state file, as a replica does for others; rank 0 writes for all."""
    tensors = engine.named_state()
    if engine.spec.rank > 0:
        for _ in tensors:
            pass
        return
    with path.open("wb") as file:
        write_state(file, 0, engine.state_inventory(), tensors, BLOCK_BYTES)


def load(engine: StageEngine, path: Path) -> None:
    """Load a state file, as a joiner does; rank 0 reads for all."""
    engine.load_named_state(open_state(path).read(engine.state_inventory()) if engine.spec.rank == 0 else None)


def donate(folder: Path, optimizer: str = "adamw") -> str:
    """Train with one rank, save its state file and the next gradient, and return the hash of the updated state."""
    engine = build(0, 0, "fp32", optimizer, ONE)
    for step in range(STEPS):
        train(engine, step)
    folder.mkdir(parents=True, exist_ok=True)
    save(engine, folder / "donated.state")
    gradient = np.random.default_rng(0).normal(size=engine.parameters_count).astype(np.float32)
    np.save(folder / "gradient.npy", gradient)
    return _updated(engine, gradient)


def receive(zero: int, place: Place, folder: Path, optimizer: str = "adamw") -> str:
    """Take over what `donate` saved, and return the hash of the updated state; empty on other ranks than the first."""
    engine = build(zero, 1, "fp32", optimizer, place)
    train(engine, 0)  # as before a rollback: parameters and optimizer have another state
    load(engine, folder / "donated.state")
    gradient = np.load(folder / "gradient.npy")
    size = -(-len(gradient) // engine.spec.local.world_size)
    return _updated(engine, gradient[engine.spec.rank * size :][:size])


def join(path: Path, dtype: str, optimizer: str) -> dict[str, Any]:
    """Continue with one rank from a state file of any layout."""
    engine = build(0, 1, dtype, optimizer, ONE)
    load(engine, path)
    return after(engine)


def _updated(engine: StageEngine, gradient: np.ndarray) -> str:
    engine.apply(gradient, 0.5, STEPS)
    hashed = hashlib.sha256()
    for _, values in engine.named_state():
        hashed.update(values.numpy().tobytes())
    return hashed.hexdigest() if engine.spec.rank == 0 else ""
