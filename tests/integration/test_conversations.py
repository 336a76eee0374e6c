"""The loss of a step is the mean over its counted tokens, however they are spread."""

from __future__ import annotations

import dataclasses
import json

import numpy as np
import pytest
import torch

from actors.interface.counted_tokens import StepSamples
from actors.shards.shard import Shard
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from orchestrator.data.config import DataConfig
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.reference.training import run_reference
from sharding.config import ModelConfig, OptimizerConfig
from sharding.model.stage import whole_model
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig
from tests.integration.helpers import committed
from tests.sharding.support.engines import build_engine, one_rank  # noqa: F401 (a fixture)
from tests.worlds.runtime.numpy_model import CountingTokens, base_spec, reference
from tests.worlds.runtime.world import RuntimeWorld

MODEL = ModelConfig(vocab_size=256, hidden_size=8, num_layers=2, num_heads=2, num_kv_heads=1, intermediate_size=8)
TRAIN = TrainConfig(steps=1, seq_len=48, microbatch_size=3, num_microbatches=2, validation_microbatches=2)
SGD = OptimizerConfig("sgd", lr=0.1)


def plain_loss(whole, microbatches):
    """Return the loss as one would compute it by hand: each conversation alone and without its padding."""
    losses = []
    for row in torch.from_numpy(np.concatenate(microbatches)).long():
        if (row >= 0).any():
            row = row[: int((row >= 0).nonzero().max()) + 1]
            logits = whole(torch.where(row < 0, ~row, row)[None, :-1])[0]
            losses += [-logits[at].log_softmax(0)[label] for at, label in enumerate(row[1:]) if label >= 0]
    return torch.stack(losses).mean()


@pytest.mark.slow
@pytest.mark.usefixtures("one_rank")
def test_engines_and_reference_have_the_loss_and_gradient_of_plain_torch(tmp_path):
    rows = [{"prompt": "?" * (number % 5), "completion": "abcdefg"[number % 7 :] * number} for number in range(10)]
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    tokens = OpenTokens(DataConfig(str(tmp_path / "rows.jsonl"), cache=str(tmp_path), holdout=0.2), TRAIN)()
    whole = whole_model(MODEL, TRAIN.seed)
    expected = plain_loss(whole, [tokens.microbatch(0, index) for index in range(2)])
    expected.backward()
    held_out = plain_loss(whole, [tokens.validation(index) for index in range(2)]).item()

    engines = [build_engine(SGD, model=MODEL, stage=stage, seed=TRAIN.seed) for stage in partition(MODEL, 2)]
    spec = dataclasses.replace(base_spec(2, 1), model=MODEL, train=TRAIN)
    first, last = (Shard(spec, 0, engine) for engine in engines)
    losses = dict.fromkeys(Purpose, 0.0)
    for purpose, kind in ((Purpose.VALIDATE, JobKind.EVALUATE), (Purpose.TRAIN, JobKind.LOSS)):
        for index in range(2):
            tensors = StepSamples(tokens, TRAIN).tensors(0, index, purpose, "uint8")
            for rank, mine in enumerate((slice(0, 2), slice(2, 3))):  # as two data parallel ranks divide it
                part, job = tuple(one[mine] for one in tensors), Job(JobKind.FORWARD, 0, 2 * index + rank, purpose, ())
                gradient, loss = last.compute(dataclasses.replace(job, kind=kind), first.compute(job, part)[0])
                losses[purpose] += loss * len(part[0]) / 6
                if purpose is Purpose.TRAIN:
                    first.compute(dataclasses.replace(job, kind=JobKind.BACKWARD), gradient)
    assert losses == pytest.approx({Purpose.TRAIN: expected.item(), Purpose.VALIDATE: held_out}, rel=1e-6)
    gradients = {name: parameter.grad.numpy().ravel() for name, parameter in whole.named_parameters()}
    for engine in engines:
        own = dict(engine.full_parameters())
        wanted = np.concatenate([gradient for name, gradient in gradients.items() if name in own])
        np.testing.assert_allclose(engine.export_gradient(), wanted, atol=1e-6)

    steps = []
    run_reference(MODEL, SGD, dataclasses.replace(TRAIN, validate_every=1), tokens, steps.append, threads=1)
    norm = np.linalg.norm(np.concatenate(list(gradients.values())))
    assert (steps[0].loss, steps[0].validation_loss, steps[0].grad_norm) == pytest.approx(
        (expected.item(), held_out, norm), rel=1e-5
    )


def test_steps_in_which_all_tokens_count_send_only_ids_and_labels():
    spec = base_spec(2, 1)
    sample = CountingTokens(spec).microbatch(1, 2)
    tensors = StepSamples(CountingTokens(spec), spec.train).tensors(1, 2, Purpose.TRAIN, "uint8")
    assert [one.tobytes() for one in tensors] == [
        bytes(part.ravel().tolist()) for part in (sample[:, :-1], sample[:, 1:])
    ]


class UnequalTokens(CountingTokens):
    """In some microbatches all tokens count, in others some or none."""

    def _count(self, place):
        ids = super()._count(place)
        ids[:, : place % 5] = ~ids[:, : place % 5]
        return ids


class GuestsAtTheEnd(RuntimeWorld):
    """Only the first stage has the data."""

    def _add(self, name, stage, replica, **changes):
        home = super()._add(name, stage, replica, **changes)
        home.spec = dataclasses.replace(home.spec, tokens=lambda: None if stage else UnequalTokens(self.spec))
        return home


@pytest.mark.slow
def test_a_last_stage_without_data_has_the_same_losses_also_after_a_kill():
    spec = base_spec(3, 2, steps=6)
    known = reference(spec, UnequalTokens(spec))
    with GuestsAtTheEnd(5, [2, 2, 2], spec, training=known) as world:
        committed(world, 2)
        victim = world.named("s2r0")
        world.until(lambda: bool(victim.shards.engine.counted), 60, "a counted microbatch")
        world.crash(victim)
        world.settle(300)
        steps = world.invariants.steps
        assert [steps[step].loss for step in range(6)] == pytest.approx(known.losses, rel=1e-5)
        assert [steps[step].grad_norm for step in range(6)] == pytest.approx(known.norms, rel=1e-5)
        assert [steps[step].validation_loss for step in (0, 3, 6)] == pytest.approx(known.validation[::3], rel=1e-5)
