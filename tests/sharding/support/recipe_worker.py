"""Trains in two stages of engines, with one rank or with several.

python -m tests.sharding.support.recipe_worker FOLDER

The folder has `given.pt`, with the samples and the sections of each case. Each rank is a fork.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from sharding.engine.engine import StageEngine
from sharding.engine.process_group import import_deepspeed
from sharding.engine.spec import EngineSpec
from sharding.plan.partition import partition
from tests.sharding.support.tensor_parallel_worker import finish


@dataclass
class Trained:
    """The result of a training."""

    losses: list[float]
    attention_logits: list[float]
    """The largest one of each step's first microbatch."""
    weights: dict[str, torch.Tensor]
    averaged: dict[str, torch.Tensor] = field(default_factory=dict)
    """With `optimizer.ema`: that average, and its loss on each step's last microbatch."""
    averaged_losses: list[float] = field(default_factory=list)


def train_stages(sections: dict[str, Any], samples: np.ndarray, rank: int = 0, rendezvous: str = "") -> Trained:
    """Train on samples [steps, microbatches, B, T + 1], with exact gradients that are clipped to their global norm."""
    local = sections["local"]
    stages = partition(sections["model"], 2)
    specs = [EngineSpec(**sections, stage=stage, rank=rank, rendezvous=rendezvous) for stage in stages]
    first, last = engines = list(map(StageEngine, specs))

    def of_all_ranks(value: float, operation: Any = dist.ReduceOp.SUM) -> float:
        total = torch.tensor(value, dtype=torch.float64)
        if local.world_size > 1:
            dist.all_reduce(total, operation)
        return float(total)

    trained = Trained([], [], {})
    for step, microbatches in enumerate(samples):
        weight = 1 / len(microbatches) / local.data_parallel
        loss = 0.0
        for index, microbatch in enumerate(microbatches):
            rows = np.split(microbatch, local.data_parallel)[rank // local.tensor_parallel]
            labels = rows[:, 1:].astype(np.uint16)  # as they travel
            sent = first.forward((step, index), rows[:, :-1].copy(), True, labels)
            result = last.loss((step, index), sent, labels, weight)
            first.backward((step, index), result.gradient)
            loss += result.loss * weight
        if sections["optimizer"].ema:
            with first.evaluating(), last.evaluating():
                averaged = last.evaluate(first.forward((step, 0), rows[:, :-1].copy(), False, labels), labels)
            trained.averaged_losses.append(of_all_ranks(averaged) / local.world_size)
        gradients = [engine.export_gradient() for engine in engines]
        norm = of_all_ranks(sum(np.square(part, dtype=np.float64).sum() for part in gradients)) ** 0.5
        for engine, gradient in zip(engines, gradients, strict=True):
            engine.apply(gradient, min(1.0, sections["optimizer"].max_grad_norm / (norm + 1e-6)), step)
        trained.losses.append(of_all_ranks(loss) / local.tensor_parallel)
        trained.attention_logits.append(of_all_ranks(max(one.probe.take() for one in engines), dist.ReduceOp.MAX))
    trained.weights = {name: values.clone() for engine in engines for name, values in engine.full_parameters()}
    if sections["optimizer"].ema:
        for engine in engines:
            trained.averaged |= {name: values.clone() for name, values in engine.evaluation.full_parameters()}
    return trained


def run_rank(given: dict[str, Any], rank: int, folder: Path) -> None:
    """Train all cases. The first rank saves the results."""
    meeting = str(folder / "meeting")
    found = {name: vars(train_stages(case, given["samples"], rank, meeting)) for name, case in given["cases"].items()}
    if rank == 0:
        torch.save(found, folder / "trained.pt")
    dist.barrier()


def main(folder: Path) -> None:
    """Run the ranks, of which all cases have equally many. Raises RuntimeError if one fails."""
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1")
    import_deepspeed("cpu")
    torch.set_num_threads(1)
    gc.freeze()  # DeepSpeed collects garbage for each engine, which would copy all pages of a fork
    gc.set_threshold(50_000, 20, 20)
    given = torch.load(folder / "given.pt", weights_only=False)
    (world_size,) = {case["local"].world_size for case in given["cases"].values()}
    fork = multiprocessing.get_context("fork")
    ranks = [fork.Process(target=finish, args=(run_rank, given, rank, folder)) for rank in range(world_size)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()
    if any(process.exitcode for process in ranks):
        raise RuntimeError("a rank failed")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
