"""Tunings whose rows come in pairs, by several local ranks, beside the same in one process."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import patch

import numpy as np
import torch
import torch.distributed as dist

from actors.interface.counted_tokens import DISTILLED_WEIGHT, plain_ids
from orchestrator.run.reference.training import run_reference
from sharding.codecs.preparation import codec_steps
from sharding.config import DENSE, ModelConfig, OptimizerConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.packed_rows import DISTILLED
from sharding.plan.pairs import PairPlan, PassId
from sharding.plan.partition import whole_stage
from sharding.train_config import TrainConfig

MODEL = ModelConfig(vocab_size=12, hidden_size=16, num_layers=1, intermediate_size=16)
LORA = replace(MODEL, lora_rank=2, lora_targets=["all-linear"], lora_dropout=0.3, trained_tokens=[1, 9])
TRAIN = TrainConfig(3, 1, 4, 7, validate_every=0, objective="dpo", dpo_beta=1.0, pairs=2)
SGD = OptimizerConfig("sgd", lr=0.01, schedule="constant", warmup_steps=0, max_grad_norm=0)
PLAN = PairPlan(TRAIN, codec_steps(DENSE, MODEL, TRAIN, 1))


class RandomPairs:
    def pairs(self, numbers):
        rows = np.concatenate([np.random.default_rng(one).integers(12, size=(2, 8), dtype=np.int32) for one in numbers])
        return np.where(np.arange(8) < 3, ~rows, rows)

    def microbatch(self, update, index):
        return self.pairs(PLAN.pairs_of(PassId(update + 1, index)))


def loss_error(model, place, **devices):
    """Return the largest difference between the losses. The head works in chunks, as with a real vocabulary."""
    local, expected, error = replace(place.local, **devices), [], 0.0
    run_reference(model, SGD, TRAIN, RandomPairs(), expected.append, threads=1)
    assert expected[3].loss < 0.6
    where = {"local": local, "rank": place.rank, "rendezvous": place.rendezvous, "stage": whole_stage(model)}
    engine = StageEngine(EngineSpec(model=model, optimizer=SGD, train=TRAIN, codec_steps=PLAN.steps, **where))
    with patch("sharding.plan.loss_chunks.FEW_LOGITS", 0):
        for step in range(4):
            samples = RandomPairs().pairs(PLAN.pairs_of(PassId(step, 0)))
            rows = np.split(samples, local.data_parallel)[local.place_of(place.rank).rows]
            given = (step, 0), (plain_ids(rows[:, :-1]),), rows[:, 1:].copy()
            if step == 0:
                engine.pairs.score(*given)
            else:
                dist.all_reduce(loss := torch.tensor(engine.loss(*given, 1 / local.data_parallel).loss))
                error = max(error, abs(float(loss) / local.world_size - expected[step].loss))
            engine.apply(engine.export_gradient() if step else engine.pairs.export_scores(), 1.0, step)
    return error


class DistilledRows:
    """Even steps move the adapters, and odd ones pull them back."""

    def microbatch(self, step, index):
        rows = RandomPairs().pairs([step]).repeat(2, 0)
        rows[:, 1] &= ~(DISTILLED * (step % 2))
        return rows


def divergence_error(place, **devices):
    local, expected, error = replace(place.local, **devices), [], 0.0
    train, sgd = replace(TRAIN, steps=4, objective="teach"), replace(SGD, lr=1.0)
    model = replace(LORA, trained_tokens=[], lora_dropout=0.0)
    run_reference(model, sgd, train, DistilledRows(), expected.append, threads=1)
    assert 1e-3 < expected[1].loss < expected[0].loss / 2
    where = {"local": local, "rank": place.rank, "rendezvous": place.rendezvous, "stage": whole_stage(model)}
    engine = StageEngine(EngineSpec(model=model, optimizer=sgd, train=train, **where))
    for step in range(4):
        rows = np.split(DistilledRows().microbatch(step, 0), local.data_parallel)[engine.ranks.copies.rank]
        scale = 7 / 5 * DISTILLED_WEIGHT ** (step % 2)  # five of seven labels count
        result = engine.loss((step, 0), (plain_ids(rows[:, :-1]),), rows[:, 1:].copy(), scale / local.data_parallel)
        dist.all_reduce(loss := torch.tensor(result.loss * scale))
        error = max(error, abs(float(loss) / local.world_size - expected[step].loss))
        engine.apply(engine.export_gradient(), 1.0, step)
    return error


def loss_errors(place, **devices):
    return [loss_error(model, place, **devices) for model in (MODEL, LORA)] + [divergence_error(place, **devices)]


SPLIT = {"data_parallel": 1, "tensor_parallel": 2, "sequence_parallel": True, "activation_checkpointing": True}
