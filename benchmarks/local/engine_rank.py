"""One local rank of a participant that has the whole model: its engine, and a step as the actors would drive it."""

from __future__ import annotations

import math
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from orchestrator.config.run_config import RunConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.plan.named_sums import NO_SUMS, load_signs
from sharding.plan.partition import whole_stage
from sharding.plan.tensor_split import proportional_ranges
from sharding.sections import Sections


class EngineRank:
    """All methods are collective calls."""

    def __init__(self, config: RunConfig, rank: int, rendezvous: str) -> None:
        stage = whole_stage(config.model)
        self.engine = StageEngine(
            EngineSpec(**Sections.taken_from(config), stage=stage, rank=rank, rendezvous=rendezvous)
        )
        self._config = config
        self._place = config.local.place_of(rank)
        self._step = 0

    def step(self, samples_MBT: Tensor) -> tuple[float, float]:
        """Train on microbatches of token ids [M, B, T + 1]. Return the loss, and the norm of the gradient."""
        engine = self.engine
        local = self._config.local
        microbatches, size, _ = samples_MBT.shape
        rows = proportional_ranges(size, (1.0,) * local.row_ranks)[self._place.rows]
        weight = len(rows) / size / microbatches
        loss = 0.0
        sums = NO_SUMS
        for index, own_BT in enumerate(samples_MBT[:, rows.start : rows.stop].numpy()):
            key = (self._step, index)
            loss += weight * engine.loss(key, own_BT[:, :-1].copy(), own_BT[:, 1:].copy(), weight).loss
            sums += engine.take_sums()
            engine.finish_weight_gradients(key)
        # Ranks with the same rows report the same loss.
        own = [loss * local.row_ranks / local.world_size, engine.keep_gradient()]
        totals = torch.tensor(own, dtype=torch.float64, device=engine.device)
        dist.all_reduce(totals)
        loss, squares = totals.tolist()
        norm = math.sqrt(squares)
        engine.apply(None, min(1.0, self._config.optimizer.max_grad_norm / (norm + 1e-6)), self._step)
        if self._config.model.moves_biases:
            reports: list[Any] = [None] * local.world_size
            dist.all_gather_object(reports, sums if self._place.tensor == 0 else NO_SUMS)
            engine.move_biases(load_signs(sum(reports, NO_SUMS)), 1)
        self._step += 1
        return loss, norm
