"""One of two ranks. It runs all tests that need two ranks, because starting processes is slow.

python -m tests.sharding.support.two_ranks_worker RANK WORLD_SIZE RENDEZVOUS FOLDER
"""

from __future__ import annotations

import dataclasses
import sys
from pathlib import Path
from typing import Any

import numpy as np

from sharding.config import CodecConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.plan.partition import whole_stage
from sharding.train_config import TrainConfig
from tests.effort import by_effort
from tests.sharding.support.custom_optimizers import custom_replicas, registered
from tests.sharding.support.engines import TINY
from tests.sharding.support.glitches import check_glitches
from tests.sharding.support.moves import Place, read, receive, write
from tests.sharding.support.pairs import SPLIT, loss_errors
from tests.sharding.support.pipeline import STEPS, Pipeline, optimizer, reference
from tests.sharding.support.ranks import end_rank
from tests.sharding.support.replicas import ROUNDS, Replicas, inner

MOVED = by_effort(quick=(3,), usual=(3,), long=(0, 1, 2, 3))
"""ZeRO stages whose states are saved and loaded. All of them train in every run."""
CROSSED = tuple(zip(MOVED, by_effort(quick=(2,), usual=(2,), long=(3, 2, 0, 1)), strict=True))


def trained(zero: int, rank: int, world_size: int, meeting: str) -> dict[str, Any]:
    """Train two stages and compare them with plain torch."""
    pipeline = Pipeline(zero, optimizer("sgd"), rank, world_size, meeting)
    for step in range(STEPS):
        pipeline.train(step)
    whole, parts = (
        sum(engine.parameters_count for engine in pipeline.engines),
        sum(len(engine.export_gradient()) for engine in pipeline.engines),
    )
    return {
        "parameters": pipeline.error(reference("sgd")[1]),
        "hashes": [engine.parameter_hash() for engine in pipeline.engines],
        "part": parts / whole,
    }


def updated(zero: int, place: Place) -> list[float]:
    """Update ones by SGD with gradient 2, learning rate 0.1 and clip factor 0.5; return the result."""
    config = OptimizerConfig(name="sgd", lr=0.1, schedule="constant", warmup_steps=0, weight_decay=0.0)
    local = dataclasses.replace(place.local, zero_stage=zero)
    engine = StageEngine(
        EngineSpec(
            model=TINY,
            stage=whole_stage(TINY),
            optimizer=config,
            train=TrainConfig(seed=0, steps=9, num_microbatches=1),
            local=local,
            rank=place.rank,
            rendezvous=place.rendezvous,
        )
    )
    engine.apply(np.full(len(engine.export_gradient()), 2.0, np.float32), 0.5, 0)
    return [float(value) for name, whole in engine.full_parameters() if "norm" in name for value in whole]


def local_steps(replicas: Replicas) -> dict[str, Any]:
    """Train two replicas a stage and compare them with the reference; then let one load the other's state."""
    error = replicas.train().error()
    for a, b in (stage.values() for stage in replicas.stages):
        state = [(one, values.clone()) for one, values in a.named_state()]
        b.load_named_state(None if replicas.rank else state)
    return {"error": error, "hashes": replicas.hashes()}


def custom_steps(place: Place, **local: Any) -> dict[str, Any]:
    """The same with SOAP and an outer Adam, whose states also pass through a checkpoint's tensors."""
    with registered(Path(place.rendezvous).parent / f"parts-{place.rank}"):
        whole, halted, resumed = (custom_replicas("soap", "outer_adam", "ab", place, **local) for _ in range(3))
        for old, new in zip(halted.train(ROUNDS[:2]).engines, resumed.engines, strict=True):
            state = [(one, values.clone()) for one, values in old.named_state(moments=True)]
            new.load_named_state(None if place.rank else state, moments=True)
        return {"error": whole.train().error(), "hashes": whole.hashes(), "resumed": resumed.train(ROUNDS[2:]).hashes()}


def main(rank: int, world_size: int, meeting: str, folder: Path) -> None:
    """Run everything and print the results."""
    place = Place(rank, LocalConfig(data_parallel=world_size, device="cpu"), meeting)
    out: dict[str, Any] = {"trained": [trained(zero, rank, world_size, meeting) for zero in range(4)]}
    out["updated"] = [updated(zero, place) for zero in MOVED]
    for optimizer_ in ("adamw", "sgd"):
        out[f"written {optimizer_}"] = [
            write(zero, "fp32", optimizer_, place, folder / f"two-{optimizer_}") for zero in MOVED
        ]
    out["two to two"] = [read(zero, zero, "fp32", "adamw", place, folder / "two-adamw") for zero in MOVED]
    out["one to two"] = [read(*pair, "bf16", "adamw", place, folder / "one-bf16") for pair in CROSSED]
    out["received"] = [receive(zero, place, folder / "donated") for zero in MOVED]
    out["pairs"] = loss_errors(place, zero_stage=3)
    check_glitches(CodecConfig("quantized"), place, zero_stage=3)
    out["custom"] = [custom_steps(place, zero_stage=zero) for zero in (1, 3)]
    out["local steps"] = [
        local_steps(Replicas(inner("adamw"), place=place, zero_stage=3)),
        local_steps(Replicas(inner("muon"), place=place, data_parallel=1, tensor_parallel=2)),
    ]
    out["pairs"] += loss_errors(place, **SPLIT)  # DeepSpeed remembers tensor parallelism, so it comes last
    check_glitches(CodecConfig("quantized"), place, data_parallel=1, tensor_parallel=2)
    out["custom"].append(custom_steps(place, data_parallel=1, tensor_parallel=2))
    end_rank(out)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], Path(sys.argv[4]))
