"""One of two ranks that compute a microbatch with custom blocks, and compare their gradient with plain torch's.

python -m tests.api.block_ranks RANK 2 FOLDER
"""

import dataclasses
import os
import sys
import weakref
from functools import partial

import numpy as np
import torch

import tessera
from sharding.config import OptimizerConfig
from sharding.custom_block.measure import measured
from sharding.engine import construction
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.model.row_keys import RowKeys
from sharding.model.stage import build_stage
from sharding.plan.gradient_sums import GradientSums
from sharding.plan.pairs import PassId
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig
from tessera.nn import LlamaBlock, add_loss, report
from tessera.registry import in_this_process
from tests.api.blocks import LLAMA, Meddling, Odd, Recurrent, experts, hybrid
from tests.sharding.support.ranks import end_rank

ZERO_3 = LocalConfig(
    data_parallel=2,
    zero_stage=3,
    device="cpu",
    deepspeed={"zero_optimization": {"stage3_max_reuse_distance": 0, "stage3_prefetch_bucket_size": 0}},
)
TENSOR_PARALLEL = LocalConfig(tensor_parallel=2, device="cpu")
TERMS: list[torch.Tensor] = []
"""The terms of the auxiliary losses, one for each token of each layer."""


class Penalized(torch.nn.Module):
    """Its auxiliary loss reaches split layers, a replicated parameter that nothing else uses, and the layer before."""

    def __init__(self, model, inner=LlamaBlock):
        super().__init__()
        self.inner = inner(model)
        self.probe = torch.nn.Linear(model.hidden_size, 3)

    def forward(self, x):
        y = self.inner(x)
        terms = self.probe(y).square().sum(-1)
        TERMS.append(terms.flatten())
        add_loss("penalty", terms.mean())
        report("mean", terms.mean())
        return y


class Dropping(torch.nn.Module):
    """Has dropout, and gives its auxiliary loss for each token."""

    def __init__(self, model, inner=LlamaBlock):
        super().__init__()
        self.inner = inner(model)
        self.dropout = torch.nn.Dropout(0.5)

    def forward(self, x):
        y = x + self.dropout(self.inner(x))
        terms = y.square().mean(-1)
        TERMS.append(terms.flatten())
        add_loss("penalty", terms)
        report("mean", terms)
        return y


CASES = {
    "dropout by document": (
        partial(Dropping, inner=Recurrent),
        dataclasses.replace(ZERO_3, activation_checkpointing=True),
    ),
    "a loss by document": (partial(Penalized, inner=Recurrent), ZERO_3),
    "experts": (partial(experts(), experts=12, top_k=1), ZERO_3),
    "recomputed experts": (experts(), dataclasses.replace(ZERO_3, activation_checkpointing=True)),
    "hybrid": (hybrid, ZERO_3),
    "meddling": (Meddling, ZERO_3),
    "odd": (Odd, ZERO_3),
    # These come last, because DeepSpeed remembers that a process has had tensor parallelism.
    "split with a loss": (Penalized, TENSOR_PARALLEL),
    "split and recomputed": (Penalized, dataclasses.replace(TENSOR_PARALLEL, activation_checkpointing=True)),
    "split with dropout": (Dropping, TENSOR_PARALLEL),
    "split by document": (partial(Penalized, inner=Recurrent), TENSOR_PARALLEL),
}
TOKENS = np.array([[3, 4, 0, 5, 6, 7, 0], [1, 2, 3, 4, 5, 6, 7]], np.int32)
"""The ranks have other numbers of documents."""


def compared(name: str, local: LocalConfig, rank: int, folder: str) -> dict[str, float]:
    base = dataclasses.replace(LLAMA, num_layers=3, block=name, mask_documents=True, separator_id=0)
    model = measured(base, 6)
    spec = partition(model, 2, [2, 1])[0]
    settings = {"optimizer": OptimizerConfig("sgd"), "local": local, "rank": rank, "rendezvous": f"{folder}/meeting"}
    train = TrainConfig(num_microbatches=2, microbatch_size=2)
    engine = StageEngine(EngineSpec(model=model, stage=spec, train=train, **settings))
    gathered = []
    for block in engine._updates._deepspeed_engine.module.layers.values():
        block.register_forward_pre_hook(
            lambda block, inputs: gathered.extend(weakref.ref(one.untyped_storage()) for one in block.parameters())
        )
    rows = slice(rank, rank + 1) if local.data_parallel > 1 else slice(None)
    given = np.random.default_rng(0).normal(size=(2, 6, model.hidden_size)).astype(np.float32)
    for index in range(2):
        engine.forward((0, index), TOKENS[rows, :-1], True, TOKENS[rows, 1:])
    kept = sum(storage() is not None for storage in gathered) if local.zero_stage == 3 else 0
    for index in range(2):
        engine.backward((0, index), (given[rows],))
    parts = [None, None]
    torch.distributed.all_gather_object(parts, (engine.export_gradient(), engine.take_sums()))
    gradient = np.concatenate([part for part, _ in parts])

    TERMS.clear()
    plain = build_stage(model, spec, 0)
    context = plain.context_of(TOKENS[:, 1:])
    keys = [RowKeys.of(0, PassId(0, index), 2, range(2)) for index in range(2)]
    y = sum(
        plain(torch.from_numpy(TOKENS[:, :-1]).long(), context=dataclasses.replace(context, keys=one)) for one in keys
    )
    penalty = torch.cat(TERMS).sum() / TOKENS[:, 1:].size / 2 if TERMS else 0.0
    gradients = torch.autograd.grad((y * torch.from_numpy(given)).sum() + penalty, list(plain.parameters()))
    wanted = torch.cat([one.flatten() for one in gradients]).numpy()
    errors = [abs(gradient - wanted).max() / abs(wanted).max()]
    if TERMS:
        (_, first), (_, second) = parts
        loss = first.losses["penalty"] + second.losses["penalty"]
        value = first.values["mean"] + second.values["mean"]
        sums_of_layers = loss.total / loss.weight, len(spec.layers) * value.total / value.weight
        last = torch.cat(TERMS[len(TERMS) // 2 :]).sum() / TOKENS[:, 1:].size  # the engine has these sums only
        errors += [abs(found / last.item() - 1) for found in sums_of_layers]
    return {"error": float(max(errors)), "kept_weights": kept}


if __name__ == "__main__":
    rank = int(sys.argv[1])
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE="2")
    construction.choose_and_explain_sums = lambda *_: (GradientSums(), "")  # as without room for whole weights
    for number, (block, _) in enumerate(CASES.values()):
        tessera.register("block", str(number), block)
    with in_this_process():
        end_rank(
            {case: compared(str(n), local, rank, sys.argv[3]) for n, (case, (_, local)) in enumerate(CASES.items())}
        )
