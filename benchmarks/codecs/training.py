"""One training of the study: a whole model in this process, with a codec where stages would meet."""

from __future__ import annotations

import dataclasses
import json
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import Tensor

from orchestrator.data.config import DataConfig
from orchestrator.data.samples.corpus_tokens import CorpusTokens
from orchestrator.data.samples.source import OpenTokens
from orchestrator.run.reference.training import ReferenceStep, train_whole_model
from sharding.config import ModelConfig, OptimizerConfig
from sharding.model.interface import StageModule
from sharding.model.stage import whole_model
from sharding.optimizers.builder import build_whole_optimizer
from sharding.plan.presets import PRESETS
from sharding.train_config import TrainConfig

STAGES = 4
VALIDATION_STEPS = 4
"""A validation reads as many tokens as this number of steps."""
OPTIMIZER = OptimizerConfig(lr=3e-3, schedule="constant", warmup_steps=20)


@dataclass(frozen=True)
class StudySize:
    """What all trainings of a study have in common."""

    preset: str
    """Named model size, a key of `PRESETS`."""
    steps: int
    """Optimizer updates."""
    seeds: int
    """Trainings of each codec. Those with the same seed begin with the same model, and read the same tokens."""
    sequences: int = 16
    """Sequences of one step."""
    seq_len: int = 256
    """Tokens of one sequence."""
    validations: int = 20
    """Validations of a training, at equal distances. Their losses show how many tokens a codec costs."""

    @property
    def name(self) -> str:
        """Name of the study's folder, and of its place in a page."""
        return f"{self.preset}-{self.steps}-steps"

    @property
    def tokens(self) -> int:
        """Tokens of one training."""
        return self.steps * self.sequences * self.seq_len

    @property
    def work(self) -> float:
        """Compute of one training, as a number of steps. A validation has no backward pass, two thirds of a step."""
        return self.steps + (self.validations + 1) * VALIDATION_STEPS / 3

    def model(self, vocab_size: int) -> ModelConfig:
        """Return the model, with this vocabulary."""
        sizes = next(sizes for name, sizes in PRESETS.items() if name == self.preset)
        return dataclasses.replace(ModelConfig(), **sizes | {"vocab_size": vocab_size})  # type: ignore[arg-type]

    def train(self, seed: int) -> TrainConfig:
        """Return the settings of a training with this seed."""
        return TrainConfig(
            steps=self.steps,
            num_microbatches=1,
            microbatch_size=self.sequences,
            seq_len=self.seq_len,
            seed=seed,
            validate_every=max(1, self.steps // self.validations),
            validation_microbatches=VALIDATION_STEPS,
        )


class InsertedCodec(Protocol):
    """A codec at every boundary of a model."""

    def bytes_per_token(self) -> tuple[float, float]:
        """Return all bytes that cross a boundary (forward, backward), divided by the tokens."""

    def begin_step(self, step: int) -> None:
        """Change what the codec has learned; called before every step."""

    def state(self) -> list[Tensor]:
        """Return what the codec has learned."""

    def load(self, state: Sequence[Tensor]) -> None:
        """Continue with what `state` returned."""


class StatelessCodec:
    """An `InsertedCodec` that learns nothing but parameters of the model."""

    def __init__(self, forward_bytes: float, backward_bytes: float) -> None:
        self._bytes_per_token = forward_bytes, backward_bytes

    def bytes_per_token(self) -> tuple[float, float]:
        """Return the bytes forward and backward."""
        return self._bytes_per_token

    def begin_step(self, step: int) -> None:
        """Nothing changes."""

    def state(self) -> list[Tensor]:
        """Nothing was learned."""
        return []

    def load(self, state: Sequence[Tensor]) -> None:
        """Nothing was learned."""


Insert = Callable[[StageModule, ModelConfig, StudySize], InsertedCodec]
"""Puts a codec at every boundary of a new model."""


@dataclass(frozen=True)
class Training:
    """The result of one training, as its file contains it."""

    codec: str
    seed: int
    forward_bytes: float
    """Bytes of a token over one boundary, with everything that the codec sends."""
    backward_bytes: float
    losses: list[tuple[int, float]]
    """(tokens trained, validation loss in nats), with the codec at the boundaries."""
    seconds: float
    data: str
    """Fingerprint of the corpus. The standard libraries of two versions of Python give other losses."""

    def write(self, path: Path) -> None:
        """Write the file in one piece, so that an interrupted study has only complete ones."""
        partial = path.with_suffix(".partial")
        partial.write_text(json.dumps(dataclasses.asdict(self)) + "\n")
        partial.replace(path)

    @classmethod
    def read(cls, path: Path) -> Training:
        """Return the content of a file."""
        plain = json.loads(path.read_text())
        return cls(**plain | {"losses": [(tokens, loss) for tokens, loss in plain["losses"]]})


def open_corpus(size: StudySize, seed: int) -> CorpusTokens:
    """Open the source code of Python's standard library as bytes."""
    tokens = OpenTokens(DataConfig(), size.train(seed))()
    assert isinstance(tokens, CorpusTokens)
    return tokens


class UnfinishedError(Exception):
    """The time is over, and the state of the training is on the disk."""


class Resumable(Protocol):
    """Everything that a training changes."""

    def state_dict(self) -> dict[str, Any]:
        """Return it as tensors in plain containers."""

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Continue with what `state_dict` returned."""


@dataclass(frozen=True)
class WholeState:
    """The `Resumable` of a training with one copy of the model."""

    whole: StageModule
    updates: torch.optim.Optimizer
    codec: InsertedCodec

    def state_dict(self) -> dict[str, Any]:
        """Return the weights, the optimizer's moments, and what the codec has learned."""
        moments = [dict(self.updates.state[one]) for one in _parameters(self.updates)]
        return {"model": self.whole.state_dict(), "optimizer": moments, "codec": self.codec.state()}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Continue with what `state_dict` returned."""
        self.whole.load_state_dict(saved["model"])
        for moments, parameter in zip(saved["optimizer"], _parameters(self.updates), strict=True):
            self.updates.state[parameter].update(moments)
        self.codec.load(saved["codec"])


@dataclass
class Progress:
    """An unfinished training, on the disk."""

    path: Path
    deadline: float
    """When it is interrupted, by `time.monotonic`."""
    step: int = 0
    seconds: float = 0.0
    losses: list[tuple[int, float]] = field(default_factory=list)

    def restore(self, training: Resumable) -> None:
        """Continue an interrupted training, if there is one."""
        if self.path.exists():
            saved = torch.load(self.path, weights_only=True)
            training.load_state_dict(saved)
            self.step = saved["step"]
            self.seconds = saved["seconds"]
            self.losses = saved["losses"]

    def store(self, training: Resumable) -> None:
        """Write the state in one piece."""
        partial = self.path.with_suffix(".new")
        torch.save(training.state_dict() | {"step": self.step, "seconds": self.seconds, "losses": self.losses}, partial)
        partial.replace(self.path)

    def load(self, whole: StageModule, updates: torch.optim.Optimizer, codec: InsertedCodec) -> None:
        """Restore the training of a whole model."""
        self.restore(WholeState(whole, updates, codec))

    def save(self, whole: StageModule, updates: torch.optim.Optimizer, codec: InsertedCodec) -> None:
        """Store the training of a whole model."""
        self.store(WholeState(whole, updates, codec))


def _parameters(updates: torch.optim.Optimizer) -> list[Tensor]:
    return [one for group in updates.param_groups for one in group["params"]]


def train_with(
    codec: str, insert: Insert, size: StudySize, seed: int, threads: int, progress: Progress | None = None
) -> Training:
    """Train a new model with a codec at its boundaries.

    With `progress`, continue where it was interrupted, and save the state after each validation. Raises
    UnfinishedError at its deadline.
    """
    torch.set_num_threads(threads)
    tokens = open_corpus(size, seed)
    model = size.model(tokens.description.vocab_size)
    train = size.train(seed)
    whole = whole_model(model, seed)
    inserted = insert(whole, model, size)
    updates = build_whole_optimizer(dict(whole.named_parameters()), OPTIMIZER)
    done = progress or Progress(Path(), math.inf)
    if progress:
        progress.load(whole, updates, inserted)
    per_step = size.sequences * size.seq_len

    def on_step(step: ReferenceStep) -> None:
        if step.validation_loss is not None:
            done.losses.append((step.step * per_step, step.validation_loss))
        done.step = step.step + 1
        done.seconds = done.seconds + step.seconds
        is_late = time.monotonic() > done.deadline
        if progress and step.tokens and (is_late or step.validation_loss is not None):
            inserted.begin_step(done.step)
            done.save(whole, updates, inserted)
            if is_late:
                raise UnfinishedError

    train_whole_model(whole, OPTIMIZER, train, tokens, on_step, inserted.begin_step, (done.step, updates))
    done.path.unlink(missing_ok=True) if progress else None
    return Training(codec, seed, *inserted.bytes_per_token(), done.losses, done.seconds, tokens.fingerprint)
