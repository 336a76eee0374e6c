"""Trains tiny mixtures with their experts split over ranks, and with one rank for comparison.

python -m tests.sharding.support.expert_worker FOLDER [PART OF A CASE'S NAME ...]

All cases with the same number of ranks share their processes, which are forked after the imports.
"""

from __future__ import annotations

import gc
import math
import multiprocessing
import os
import sys
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist

from benchmarks.families.equality import config_for
from sharding.engine.engine import EngineSpec, StageEngine
from sharding.engine.process_group import import_deepspeed
from sharding.local_config import LocalConfig
from sharding.plan.named_sums import NO_SUMS, load_signs
from sharding.plan.partition import partition
from sharding.plan.tensor_split import proportional_ranges
from sharding.sections import Sections
from tests.sharding.generic.models import write_model
from tests.sharding.support.tensor_parallel_worker import finish

ROWS = 5
"""No number of ranks divides them."""
SAMPLES = np.random.default_rng(0).integers(3, 256, (2, 2, ROWS, 13))
"""Steps, microbatches, rows and tokens."""
SETTINGS = ("optimizer.name=sgd", "optimizer.lr=0.05", "optimizer.warmup_steps=0", f"train.microbatch_size={ROWS}")
LORA = ("model.lora_rank=4", "model.lora_targets=all-linear")
SEVEN = {"num_experts": 7, "num_local_experts": 7}
TWO = {"expert_parallel": 2}
RECOMPUTED = {"activation_checkpointing": True}


@dataclass(frozen=True)
class Case:
    """A model, its settings, and the local ranks."""

    family: str
    local: dict
    changes: dict = field(default_factory=dict)
    settings: tuple[str, ...] = ()
    tokens: int = 12
    """With one token a row, many experts and whole ranks get none."""
    tolerance: float = 1e-5


CASES = {
    "seven experts": Case("qwen3_moe", TWO, SEVEN, ("model.expert_balance=0.1", "optimizer.ema=0.9")),
    "a bias that balances, and a stage without experts": Case(
        "deepseek_v3", TWO, {"n_routed_experts": 7}, ("layout.stages=3", "train.schedule=zero-bubble")
    ),
    "expert biases": Case("gpt_oss", TWO | RECOMPUTED | {"zero_stage": 3}),
    "sorted rows": Case("llama4_text", TWO | RECOMPUTED),
    "bf16": Case("qwen3_moe", TWO | {"dtype": "bf16"}, SEVEN | {"num_experts_per_tok": 7}, tolerance=3e-2),
    "muon": Case("qwen3_moe", TWO, SEVEN, ("optimizer.name=muon", "optimizer.lr=0.0001")),
    "local steps": Case("qwen3_moe", TWO, SEVEN, ("averaging.interval=2",)),
    "quantised experts": Case("qwen3_moe", TWO | RECOMPUTED, SEVEN, (*LORA, "model.frozen=int8"), tokens=1),
    "more ranks than experts": Case(
        "qwen3_moe",
        {"expert_parallel": 4} | RECOMPUTED,
        {"num_experts": 3, "num_local_experts": 3, "num_experts_per_tok": 1},
        tokens=1,
    ),
    **{
        f"data parallel, ZeRO {zero}": Case(
            "qwen3_moe", TWO | {"data_parallel": 2, "zero_stage": zero}, SEVEN | {"num_experts_per_tok": 1}, tokens=1
        )
        for zero in range(4)
    },
    "data parallel, ZeRO 3, frozen": Case(
        "qwen3_moe", TWO | RECOMPUTED | {"data_parallel": 2, "zero_stage": 3}, SEVEN, LORA, tokens=1
    ),
}


def resolved(case, folder):
    folder.mkdir()
    os.chdir(folder)
    model = write_model(case.family, **case.changes)
    config = config_for(model, *SETTINGS, "layout.stages=1", f"train.seq_len={max(2, case.tokens)}", *case.settings)
    return replace(config, local=replace(config.local, **case.local))


def over_ranks(value):
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def passes(engines, step, tokens):
    """Count a step's microbatches; return the loss and the named sums of each stage, of all ranks together."""
    spec = engines[0].spec
    place = spec.local.place_of(spec.rank)
    rows = proportional_ranges(ROWS, (1.0,) * spec.local.row_ranks)[place.rows]
    weight = len(rows) / ROWS / len(SAMPLES[step])
    *earlier, last = engines
    loss = 0.0
    sums = [NO_SUMS] * len(engines)
    for index, sample in enumerate(SAMPLES[step, :, rows.start : rows.stop]):
        x = (sample[:, :tokens].copy(),)
        labels = sample[:, 1 : tokens + 1].copy()
        for engine in earlier:
            x = engine.forward((step, index), x, True, labels)
        result = last.loss((step, index), x, labels, weight)
        loss += weight * result.loss
        gradient = result.gradient
        for engine in reversed(earlier):
            gradient = engine.backward((step, index), gradient)
        sums = [total + engine.take_sums() for total, engine in zip(sums, engines, strict=True)]
    losses, of_ranks = zip(*over_ranks((loss, sums))[:: spec.local.tensor_parallel], strict=True)
    return sum(losses), [sum(of_stage, NO_SUMS) for of_stage in zip(*of_ranks, strict=True)]


def gradient_of(engines):
    return torch.from_numpy(np.concatenate([part for one in engines for part in over_ranks(one.export_gradient())]))


def train(config, tokens, rank, rendezvous):
    stages = partition(config.model, config.layout.stages, config.layout.layers_per_stage)
    specs = [EngineSpec(**Sections.taken_from(config), stage=one, rank=rank, rendezvous=rendezvous) for one in stages]
    engines = list(map(StageEngine, specs))
    found = {"hashes": [engine.parameter_hash() for engine in engines], "losses": [], "sums": [], "gradients": []}
    for _ in range(2):
        passes(engines, 0, tokens)
        found["gradients"].append(gradient_of(engines))
        for engine in engines:
            engine.discard()
    for step in range(len(SAMPLES)):
        loss, sums = passes(engines, step, tokens)
        found["losses"].append(loss)
        found["sums"].append(sums)
        for engine, of_stage in zip(engines, sums, strict=True):
            if config.averaging.has_local_steps:
                engine.apply_round(engine.export_round(step, 1), step, 1)
            else:
                engine.keep_gradient()
                engine.apply(None, 1.0, step)
            if config.model.balanced_layers and config.model.generic.has_balancing_bias:
                engine.move_biases(load_signs(of_stage), 1)
    found["state"] = {whole.name: values.clone() for engine in engines for whole, values in engine.named_state()}
    held = [(name, slice_) for engine in engines for name, slice_ in engine._slices.items() if ".experts." in name]
    found["held"] = over_ranks(sum(math.prod(slice_.sizes) for name, slice_ in held if name.endswith(".weight")))
    return found


def run_rank(configs, rank, size, folder):
    for name, config in configs.items():
        if size == 1:
            config = replace(config, local=LocalConfig(device="cpu", dtype=config.local.dtype))
        if config.local.world_size == size:
            print(name, size, rank, file=sys.stderr, flush=True)  # noqa: T201 - it names the case that fails
            found = train(config, CASES[name].tokens, rank, str(folder / f"meeting {size}"))
            if rank == 0:
                torch.save(found, folder / name / ("alone.pt" if size == 1 else "split.pt"))
    dist.barrier()


def main(folder, wanted):
    os.environ.update(RANK="0", LOCAL_RANK="0", WORLD_SIZE="1", HF_ASSETS_CACHE=str(folder / "assets"))
    import_deepspeed("cpu")
    torch.set_num_threads(1)
    names = [name for name in CASES if not wanted or any(part in name for part in wanted)]
    configs = {name: resolved(CASES[name], folder / name) for name in names}
    gc.freeze()
    fork = multiprocessing.get_context("fork")
    for size in sorted({1, *(config.local.world_size for config in configs.values())}):
        ranks = [fork.Process(target=finish, args=(run_rank, configs, rank, size, folder)) for rank in range(size)]
        for process in ranks:
            process.start()
        for process in ranks:
            process.join()
        if any(process.exitcode for process in ranks):
            raise RuntimeError("a rank failed")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
