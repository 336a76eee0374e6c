"""Computes the same step of two stages with context parallel ranks, and with as many data parallel ones."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np
import torch
import torch.distributed as dist

from sharding.columns import packed
from sharding.config import DENSE, CodecConfig, ModelConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.engine.stage_codecs import UNNOTICED
from sharding.local_config import LocalConfig
from sharding.packed_rows import DISTILLED, ID_BITS, SYMMETRIC, TEXT_START
from sharding.parts import Part, using_parts
from sharding.plan.named_sums import NO_SUMS
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig
from tests.sharding.support import custom_loss_worker, pairs

ROWS = 4
TOKENS = 19
MODEL = ModelConfig(vocab_size=301, hidden_size=48, num_layers=2, num_heads=6, num_kv_heads=3, intermediate_size=32)


@dataclass(frozen=True)
class Case:
    model: ModelConfig = MODEL
    codec: CodecConfig = DENSE
    local: dict = field(default_factory=dict)
    z_loss: float = 0.0
    loss: object = None
    """One of `custom_loss_worker.LOSSES`."""
    is_distilled: bool = False


def microbatch(case):
    """The first rank's tokens of one row do not count, one row is packed, and one ends with padding."""
    samples = np.random.default_rng(0).integers(64, size=(ROWS, TOKENS + 1), dtype=np.int32)
    labels = samples[:, 1:].copy()
    labels[0, :12] = ~labels[0, :12]
    labels[1, [3, 14]] = ~(labels[1, [3, 14]] | TEXT_START)
    labels[2, 7:] = ~labels[2, 7:]
    if case.is_distilled:
        labels = labels[1:3].repeat(2, 0)
        labels[:, 0] = ~(labels[:, 0] & ID_BITS | DISTILLED | SYMMETRIC)
        return samples[1:3, :-1].repeat(2, 0), labels
    return samples[:, :-1].copy(), labels


def total(values):
    tensor = torch.tensor(values, dtype=torch.float64)
    dist.all_reduce(tensor)
    return tensor.numpy()


class Rank:
    def __init__(self, ranks, rank, rendezvous):
        self.local = LocalConfig(context_parallel=ranks, device="cpu")
        self.rank = rank
        self.rendezvous = rendezvous

    def errors(self, case):
        """Return the difference of each result relative to its size, and the tokens that this rank has sent."""
        found, sent = self._step(case, self.local)
        wanted, _ = self._step(case, LocalConfig(data_parallel=self.local.world_size, device="cpu"))
        assert found.keys() == wanted.keys()
        errors = {name: np.abs(found[name] - value).max() / np.abs(value).max() for name, value in wanted.items()}
        return errors, sent

    def pair_error(self):
        return pairs.loss_error(pairs.MODEL, self)

    def _step(self, case, local):
        train = TrainConfig(num_microbatches=1, microbatch_size=ROWS, seq_len=TOKENS, z_loss=case.z_loss)
        ids, labels = microbatch(case)
        columns = None
        if case.loss is not None:
            loss = custom_loss_worker.tried(case.loss, ["weight"])
            train = replace(loss.train, num_microbatches=1, microbatch_size=ROWS, seq_len=TOKENS)
            columns = packed(loss.columns, {"weight": np.random.default_rng(1).random(labels.shape, np.float32)})
        local = replace(local, **case.local)
        place = local.place_of(self.rank)
        rows = np.array_split(np.arange(ROWS), local.row_ranks)[place.rows]
        ids, labels, columns = (None if array is None else array[rows] for array in (ids, labels, columns))
        where = {"local": local, "rank": self.rank, "rendezvous": self.rendezvous}
        with using_parts({("loss", "mine"): lambda: Part("here", "", lambda: case.loss)}):
            first, last = (
                StageEngine(EngineSpec(model=case.model, stage=stage, train=train, codec=case.codec, **where))
                for stage in partition(case.model, 2)
            )
        if case.is_distilled:  # new adapters change nothing
            generator = torch.Generator().manual_seed(0)
            for parameter in (*first.trained_tensors, *last.trained_tensors):
                parameter.data.normal_(0, 0.3, generator=generator)
        weight = len(rows) / ROWS
        message = first.forward((0, 0), (ids,), True, labels)
        result = last.loss((0, 0), message, labels, weight, columns_BTW=columns)
        first.backward((0, 0), result.gradient)
        sums = NO_SUMS + first.take_sums() + last.take_sums()
        validated = last.evaluate(first.forward((0, 0), (ids,), False, labels), labels, 0, columns)
        # A check of another replica's work gets and returns whole rows.
        whole, _ = first.checks.recompute(0, (ids,), labels, None)
        _, returned = last.checks.recompute(0, whole, labels, weight, columns_BTW=columns)
        checked = np.square(last.checks.values_of(0, returned, labels, is_gradient=True), dtype=np.float64).sum()
        once = 1 / local.context_parallel
        results = {
            "loss": result.loss * weight * once,
            "validation": validated * weight * once,
            "check": checked * once,
        }
        results |= {name: term.total for name, term in sums.losses.items()}
        results = {name: total(value) for name, value in results.items()}
        for name, engine in (("first", first), ("last", last)):
            parts = [None] * local.world_size
            dist.all_gather_object(parts, engine.export_gradient())
            gradient = results[name] = np.concatenate(parts)
            if case.codec.name == "transform":
                results[f"sums of {name}"] = np.where(np.abs(gradient) < 1e6 * UNNOTICED, gradient, 0) / UNNOTICED
        return results, message[0].shape[1]
