"""One training of the study: all replicas of four stages in this process, by the rules of `tessera reference`."""

from __future__ import annotations

import dataclasses
import random
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks.finetune.text import MODEL, write_prose
from benchmarks.result_cache import ResultCache
from orchestrator.config.loading import config_hash, load
from orchestrator.config.run_config import RunConfig
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.preparation.resolve import resolve_data
from orchestrator.run.reference.local_steps import ReplicatedModel
from orchestrator.run.reference.routes import RoundRoutes
from orchestrator.run.reference.training import Learner, ReferenceStep, WholeModel, train_steps
from sharding.model.stage import whole_model

COMMON = ["layout.stages=4", "codec.name=dense"]


@dataclass(frozen=True)
class Task:
    """What the trainings that are compared have in common."""

    name: str
    settings: tuple[str, ...]
    seeds: tuple[int, ...]
    sequences: int
    """Of a step, at all replicas together."""
    held_out: tuple[int, int]
    """Sequences of each validation during the training, and of the one that gives the final loss."""
    on_prose: bool = False
    """Instead of the source code of Python's standard library."""


SCRATCH = Task(
    "tiny-1.5m",
    ("train.steps=640", "train.seq_len=64", "train.validate_every=64", "optimizer.warmup_steps=20"),
    seeds=(0, 1),
    sequences=16,
    held_out=(128, 768),
)
FINETUNING = Task(
    "SmolLM2-135M",
    (
        f"model.pretrained={MODEL}",
        *(
            "model.lora_rank=8",
            "model.lora_alpha=8",
            "model.lora_targets=all-linear",
            "optimizer.lr=5e-4",
            "data.holdout=0.25",
        ),
        *("train.steps=128", "train.seq_len=40", "train.validate_every=32"),
    ),
    seeds=(0,),
    sequences=4,
    held_out=(12, 128),
    on_prose=True,
)


@dataclass(frozen=True)
class Training:
    """The result of one training, as its file contains it."""

    loss: float
    """Final validation loss in nats."""
    curve: list[tuple[int, float]]
    """(steps, validation loss), on fewer sequences."""
    seconds: float
    """Of one core."""


def task_config(task: Task, folder: Path, seed: int, replicas: int, share: int, settings: Sequence[str]) -> RunConfig:
    """Return the config in which so many replicas train one `share`-th of the task's sequences, a microbatch each."""
    size = task.sequences // share // replicas
    given = [*COMMON, *task.settings, *settings, f"train.seed={seed}", f"layout.replicas={replicas}"]
    given += [f"train.num_microbatches={replicas}", f"train.microbatch_size={size}"]
    given += [f"train.validation_microbatches={task.held_out[0] // size}"]
    return resolve_data(load(None, given + [f"data.source={write_prose(folder)}"] * task.on_prose))


def trained(task: Task, config: RunConfig, cache: ResultCache, label: str, advance: Callable[[int], None]) -> Training:
    """Return the result of a training; from the cache, if one has finished with the same settings, data and code."""
    name = f"{task.name}-{label.replace(' ', '-')}-{config.train.seed}"
    settings = [config_hash(config), repr(task)]
    if cache.find(name, settings):
        advance(config.train.steps)
    plain = cache.get(name, settings, lambda: dataclasses.asdict(_train(task, config, advance)))
    return Training(plain["loss"], [(step, loss) for step, loss in plain["curve"]], plain["seconds"])


def _train(task: Task, config: RunConfig, advance: Callable[[int], None]) -> Training:
    began = time.process_time()
    train = config.train
    losses = list[tuple[int, float]]()
    learner: Learner
    if config.averaging.has_local_steps:
        learner = ReplicatedModel(config, random_routes(config))
    else:
        learner = WholeModel(whole_model(config.model, train.seed), config.optimizer)

    def on_step(step: ReferenceStep) -> None:
        advance(int(step.tokens > 0))
        if step.validation_loss is not None:
            losses.append((step.step, step.validation_loss))

    train_steps(learner, config.optimizer, train, OpenTokens(config.data, train)(), on_step, config.codec_steps)
    size = task.sequences
    train = dataclasses.replace(train, microbatch_size=size, validation_microbatches=task.held_out[1] // size)
    tokens = OpenTokens(config.data, train)()
    train_steps(learner, config.optimizer, train, tokens, on_step, config.codec_steps, first=train.steps)
    return Training(losses.pop()[1], losses, time.process_time() - began)


def random_routes(config: RunConfig) -> Iterator[RoundRoutes]:
    """In a mesh, each hop chooses the next replica, so a microbatch does not keep to one copy of the model."""
    chance = random.Random(config.train.seed)
    names = [str(number) for number in range(config.layout.replicas)]

    def routes() -> list[tuple[str, ...]]:
        return list(zip(*(chance.sample(names, len(names)) for _ in range(config.layout.stages)), strict=True))

    for steps in config.rounds.starting_at(0):
        yield RoundRoutes(steps.start, [routes() for _ in steps])
