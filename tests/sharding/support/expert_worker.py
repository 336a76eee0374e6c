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
from sharding.engine.engine import StageEngine
from sharding.engine.process_group import import_deepspeed
from sharding.engine.spec import EngineSpec
from sharding.generation.batch import Batch, NewSequence
from sharding.generation.copies import CommitCopies
from sharding.local_config import LocalConfig
from sharding.parallel.slices import ParameterSlice
from sharding.plan.named_sums import NO_SUMS, load_signs
from sharding.plan.partition import partition
from sharding.plan.tensor_split import proportional_ranges
from sharding.sections import Sections
from tests.effort import by_effort
from tests.sharding.generic.models import write_model
from tests.sharding.support.custom_optimizers import registered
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
    has_room: bool = True
    """Without room, copies add the gradients of every microbatch."""


CASES = {
    "seven experts": Case("qwen3_moe", TWO, SEVEN, ("model.expert_balance=0.1", "optimizer.ema=0.9")),
    "custom optimizer": Case("qwen3_moe", TWO, SEVEN, ("optimizer.name=counting",)),
    "tensor parallel, biases": Case("gpt_oss", TWO | {"tensor_parallel": 2} | RECOMPUTED, {"num_local_experts": 3}),
    "tensor parallel, quantised": Case("qwen3_moe", TWO | {"tensor_parallel": 2}, SEVEN, (*LORA, "model.frozen=int8")),
    "context parallel, in buckets": Case("qwen3_moe", TWO | {"context_parallel": 2}, SEVEN, tokens=3, has_room=False),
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
        for zero in by_effort(quick=(0, 3), usual=(0, 3), long=range(4))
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
    return sum(losses) / spec.local.context_parallel, [
        sum(of_stage, NO_SUMS) for of_stage in zip(*of_ranks, strict=True)
    ]


def gradient_of(engines):
    return torch.from_numpy(np.concatenate([part for one in engines for part in over_ranks(one.export_gradient())]))


class SavedTensors:
    """A state of whole tensors, as `OwnState.load` reads it, and the ranks' agreement."""

    def __init__(self, tensors):
        self.names = tensors.keys
        self._tensors = tensors

    def read(self, wanted):
        for part in wanted:
            yield part, ParameterSlice(part.shape, part.offsets, part.sizes).of(self._tensors[part.name])

    def agree(self, work, decide):
        return decide(over_ranks(work()))


def saved_by_ranks(engine):
    """Return the state, put together from what each rank saves."""
    tensors = {whole.name: torch.full(whole.shape, torch.nan) for whole in engine.state_inventory(moments=True)}
    for own in over_ranks(engine.own_state.copy(0, set(tensors))):
        for part, values in own:
            ParameterSlice(part.shape, part.offsets, part.sizes).of(tensors[part.name]).copy_(values)
    return tensors


def state_of(engines):
    return {whole.name: values.clone() for engine in engines for whole, values in engine.named_state(moments=True)}


def validation_loss(engine, tokens):
    local = engine.spec.local
    rows = proportional_ranges(ROWS, (1.0,) * local.row_ranks)[local.place_of(engine.spec.rank).rows]
    sample = SAMPLES[0, 0, rows.start : rows.stop]
    loss = engine.evaluate(sample[:, :tokens].copy(), sample[:, 1 : tokens + 1].copy())
    return sum(over_ranks(loss * len(rows) / ROWS)) * local.row_ranks / local.world_size


def next_token(engine):
    """Return what the training ranks answer to a prompt."""
    copies = CommitCopies(engine, {})
    copies.keep([0])
    prompt = SAMPLES[0, 0, 0].astype(np.int32)
    opened = (NewSequence(0, len(prompt), len(prompt) + 1),)
    return copies.generate(Batch(opened=opened, pieces=((0, len(prompt)),), ids=prompt)).tolist()


def train(config, case, rank, rendezvous, state_of_one_rank):
    tokens = case.tokens
    stages = partition(config.model, config.layout.stages, config.layout.layers_per_stage)
    place = {"rank": rank, "rendezvous": rendezvous, "memory_share": float(case.has_room)}
    engines = [StageEngine(EngineSpec(**Sections.taken_from(config), stage=stage, **place)) for stage in stages]
    assert case.has_room or config.local.copies == 1 or not engines[0].sums.is_whole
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
    found["state"] = state_of(engines)
    if len(engines) == 1:
        found["validation"] = validation_loss(engines[0], tokens)
        found["answer"] = next_token(engines[0])
    if state_of_one_rank is not None:
        found["saved"] = {name: values for engine in engines for name, values in saved_by_ranks(engine).items()}
        saved = SavedTensors(state_of_one_rank)
        for engine in engines:
            engine.own_state.load(lambda: saved, saved, moments=True)
        found["resumed"] = state_of(engines)
    held = [(name, slice_) for engine in engines for name, slice_ in engine._slices.items() if ".experts." in name]
    found["held"] = over_ranks(sum(math.prod(slice_.sizes) for name, slice_ in held if name.endswith(".weight")))
    return found


def run_rank(configs, rank, size, folder):
    for name, config in configs.items():
        if size == 1:
            config = replace(config, local=LocalConfig(device="cpu", dtype=config.local.dtype))
        if config.local.world_size == size:
            print(name, size, rank, file=sys.stderr, flush=True)  # noqa: T201 - it names the case that fails
            state = torch.load(folder / name / "alone.pt", weights_only=False)["state"] if size > 1 else None
            found = train(config, CASES[name], rank, str(folder / f"meeting {size}"), state)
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
    with registered(Path(sys.argv[1], "parts")):
        main(Path(sys.argv[1]), sys.argv[2:])
