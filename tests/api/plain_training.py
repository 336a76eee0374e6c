"""A tiny run, and the same training as a loop of plain torch that knows nothing of Tessera's optimizers."""

from __future__ import annotations

import random
from dataclasses import dataclass

import torch
from torch.nn.functional import cross_entropy

import tessera.testing
from actors.interface.counted_tokens import StepSamples
from actors.steps.shared.shard_jobs import Purpose
from checkpoint.catalog import checkpoint_ids
from checkpoint.format.slices import TensorSlice
from checkpoint.load import load_manifest
from checkpoint.reader import open_checkpoint
from checkpoint.storage.store import Store
from orchestrator.config.loading import load
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.preparation.resolve import resolve_config
from sharding.model.stage import whole_model

STEPS = 8
WARMUP = 2
LR = 0.003
TINY = [
    *("model.hidden_size=32", "model.num_layers=2", "model.num_heads=2", "model.num_kv_heads=1"),
    *("model.intermediate_size=64", "layout.stages=2", "layout.replicas=1", "layout.max_model_share=1"),
    *(f"train.steps={STEPS}", "train.seq_len=16", "train.num_microbatches=2", "train.microbatch_size=2"),
    *("train.validate_every=2", "train.validation_microbatches=1", "codec.name=dense", "data.tokenizer=bytes"),
    *(f"optimizer.lr={LR}", f"optimizer.warmup_steps={WARMUP}", "optimizer.schedule=constant"),
    *("optimizer.max_grad_norm=0", "data.source=text.txt"),
]
ROUNDS = ["averaging.interval=2", "averaging.growth=0", "averaging.outer_lr=1", "averaging.outer_momentum=0"]
"""With one replica, this outer step leaves the weights as they are."""


def write_text(folder):
    words = random.Random(0).choices(["the", "of", "and", "replica", "round", "stage", "step\n"], k=8000)
    (folder / "text.txt").write_text(" ".join(words))


@dataclass
class Plain:
    losses: list[float]
    validation_loss: float
    """After the last step, as are the weights."""
    weights: dict[str, torch.Tensor]


def plain_training(make, *, evaluates=False):
    """Train with `make(groups, lr=LR)` under torch's own scheduler."""
    config = resolve_config(load(None, TINY))
    samples = StepSamples(OpenTokens(config.data, config.train)(), config.train, config.codec_steps)
    model = whole_model(config.model, config.train.seed)
    groups = []
    for name, weight in model.named_parameters():
        is_matrix = weight.ndim == 2
        hidden = is_matrix and name.startswith("layers.")
        groups.append({"params": [weight], "param_names": [name], "weight_decay": 0.1 * is_matrix, "hidden": hidden})
    optimizer = make(groups, lr=LR)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: min(1, (step + 1) / WARMUP))

    def loss_of(step, index, purpose):
        ids = torch.from_numpy(samples.sample(step, index, purpose)).long()
        return cross_entropy(model(ids[:, :-1]).flatten(0, 1), ids[:, 1:].flatten())

    if hasattr(optimizer, "train"):
        optimizer.train()
    losses = []
    for step in range(STEPS):
        loss = (loss_of(step, 0, Purpose.TRAIN) + loss_of(step, 1, Purpose.TRAIN)) / 2
        loss.backward()
        optimizer.step()
        model.zero_grad()
        schedule.step()
        losses.append(loss.item())
    if evaluates:
        optimizer.eval()
    return Plain(losses, loss_of(STEPS, 0, Purpose.VALIDATE).item(), dict(model.named_parameters()))


def run_and_resume(settings, **arguments):
    """Return a whole run, which has saved into `saved`, and one that has resumed from its middle."""
    saving = ["checkpoint.url=saved", "checkpoint.interval=4", "checkpoint.keep_last=9"]
    whole = tessera.testing.simulate(None, [*TINY, *settings, *saving], **arguments)
    resuming = ["checkpoint.resume=saved", "checkpoint.resume_commit=4"]
    return whole, tessera.testing.simulate(None, [*TINY, *settings, *resuming])


def saved_weights(names, url="saved", commit=STEPS):
    """Return the model of a checkpoint, from the tensors that exports and servers read."""
    store = Store.open(url)
    (id,) = (id for id in checkpoint_ids(store) if id.commit == commit)
    reader = open_checkpoint(store, load_manifest(store, id))
    shapes = {f"model.{name}": reader.shape(f"model.{name}") for name in names}
    slices = [TensorSlice(name, "float32", shape, (0,) * len(shape), shape) for name, shape in shapes.items()]
    return {piece.name.removeprefix("model."): values.clone() for piece, values in reader.read(slices)}
