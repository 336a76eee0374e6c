"""Exact steps without the protocol, in few large passes. They have the results of a mesh, and take far less time."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from actors.interface.spec import ParticipantSpec
from actors.shards.engine_interface import Arrays
from actors.shards.shard import Shard
from actors.steps.rounds.commit_proposal import clip_factor
from actors.steps.shared import effects, events
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from benchmarks.cheating.checked_run import REPLICAS, STAGES, SourceCode, settings_of
from sharding.engine.engine import StageEngine
from sharding.plan.partition import partition

HELD_OUT = 128
"""Microbatches of the last validation."""


def new_shard(spec: ParticipantSpec, stage: int) -> Shard:
    """Return a shard with the initial weights."""
    spec = replace(spec, stage=partition(spec.model, STAGES)[stage])
    return Shard(spec, 0, StageEngine(settings_of(spec)))


def train(
    spec: ParticipantSpec, shards: Sequence[Shard], steps: range, cheater: tuple[int, Shard] | None = None
) -> None:
    """Train with one shard for each stage. `cheater`: a stage, and another shard that gets a third of its work."""
    tokens = SourceCode(spec)
    replicas = [[shard] for shard in shards]
    if cheater is not None:
        replicas[cheater[0]].append(cheater[1])
    for step in steps:
        batch = tokens.batch(step)
        own, other = np.split(batch, [len(batch) - len(batch) // REPLICAS * (cheater is not None)])
        for index, (sequences, place) in enumerate(((own, 0), (other, -1))[: 1 + (cheater is not None)]):
            _pass([stage[place] for stage in replicas], step, index, sequences)
        averages = [np.sum([_exported(shard, step) for shard in stage], axis=0) for stage in replicas]
        norm = math.sqrt(sum(float(np.square(average, dtype=np.float64).sum()) for average in averages))
        for stage, average in zip(replicas, averages, strict=True):
            for shard in stage:
                shard.execute(effects.ApplyUpdate(step, average, clip_factor(norm, spec.optimizer.max_grad_norm)))


def _forward(route: Sequence[Shard], job: Job, sequences: np.ndarray) -> Arrays:
    tensors: Arrays = (sequences[:, :-1], sequences[:, 1:])
    for shard in route[:-1]:
        tensors, _ = shard.compute(job, tensors)
    return tensors


def _pass(route: Sequence[Shard], step: int, index: int, sequences: np.ndarray) -> None:
    job = Job(JobKind.FORWARD, step, index, Purpose.TRAIN, ())
    tensors, _ = route[-1].compute(replace(job, kind=JobKind.LOSS), _forward(route, job, sequences))
    for shard in reversed(route[:-1]):
        tensors, _ = shard.compute(replace(job, kind=JobKind.BACKWARD), tensors)


def _exported(shard: Shard, step: int) -> np.ndarray:
    answer = shard.execute(effects.ExportGradient(step, 0))
    assert isinstance(answer, events.GradientExported)
    assert isinstance(answer.values, np.ndarray)
    return answer.values


def validation_loss(spec: ParticipantSpec, shards: Sequence[Shard]) -> float:
    """Return the loss of these shards on held-out text."""
    job = Job(JobKind.FORWARD, 0, 0, Purpose.VALIDATE, ())
    tensors = _forward(shards, job, SourceCode(spec).held_out(HELD_OUT))
    return shards[-1].compute(replace(job, kind=JobKind.EVALUATE), tensors)[1]
