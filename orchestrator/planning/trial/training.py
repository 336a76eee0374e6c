"""One training of a trial, with the model, the optimizers, the codecs and the rounds of `tessera reference`."""

from __future__ import annotations

import math
import time
import zipfile
import zlib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch

from checkpoint.storage.atomic_file import atomic_write
from orchestrator.config.custom_codec import with_custom_codec
from orchestrator.config.run_config import RunConfig
from orchestrator.data.samples.corpus_tokens import CorpusTokens, MixedTokens
from orchestrator.data.samples.source import OpenTokens
from orchestrator.planning.trial.arms import Arm, Role
from orchestrator.planning.trial.replicas import StackedReplicas
from orchestrator.planning.trial.results import Trained
from orchestrator.planning.trial.scale import size_of
from orchestrator.run.reference.routes import flowing_routes, regular_routes
from orchestrator.run.reference.training import Learner, ReferenceStep, WholeModel, evaluating, train_steps
from sharding.codecs.boundary import build_boundaries
from sharding.codecs.learning import LearnedPrediction
from sharding.codecs.learning_steps import collects_sums
from sharding.codecs.narrow_boundaries import model_boundaries
from sharding.codecs.whole_model import Crossings
from sharding.model.interface import StageModule
from sharding.model.loss import mean_cross_entropy
from sharding.model.stage import whole_model
from sharding.optimizers.builder import build_whole_optimizer
from sharding.optimizers.optimizer_state import WholeState
from sharding.plan.codec_steps import Coding
from sharding.plan.optimizer_traits import traits
from sharding.plan.partition import partition

SAVE_S = 20.0
"""An interruption costs this much work, and the round under way."""
HELD_OUT_ROWS = 1024
ROWS_AT_ONCE = 16
PROMPT_TOKENS = 8
WRITTEN_TOKENS = 56
TEMPERATURE = 0.7


class _DivergedError(Exception):
    """The loss is not finite."""


class ExactModel(WholeModel):
    """One copy of a model with its boundaries. Exact averages equal one large batch."""

    def __init__(
        self, config: RunConfig, device: str, *, is_frozen: bool = False, whole: StageModule | None = None
    ) -> None:
        whole = whole or whole_model(config.model, config.train.seed, device)
        stages = partition(config.model, config.layout.stages, config.layout.layers_per_stage)
        if is_frozen:
            for layer in range(stages[-1].layers.start):
                whole.layers[str(layer)].requires_grad_(False)
        trained = {name: parameter for name, parameter in whole.named_parameters() if parameter.requires_grad}
        boundaries = build_boundaries(config.codec, config.model, len(stages), config.averaging)
        self._crossings = Crossings(whole, stages, boundaries)
        super().__init__(
            whole,
            config.optimizer,
            build_whole_optimizer(trained, config.optimizer, config.model, reproducible=False),
            lambda step: self._crossings.collect(collects_sums(config.averaging, step)),
            self._crossings.expect,
        )
        self._custom_state = WholeState(self._updates, trained) if traits(config.optimizer).is_custom else None

    def update(self, lr: float | None) -> float:
        """End the step, for the codecs too."""
        self._crossings.finish_step()
        return super().update(lr)

    def predictions(self) -> list[LearnedPrediction]:
        """Return what the codecs have learned."""
        return self._crossings.predictions

    def state_dict(self) -> dict[str, Any]:
        """Return the state between two steps."""
        moments: list[Any] | torch.Tensor
        if self._custom_state is None:
            moments = [self._updates.state[parameter] for parameter in self._masters.by_name.values()]
        else:
            moments = self._custom_state.save()
        return {
            "weights": self._whole.state_dict(),
            "moments": moments,
            "codec": [prediction.state for prediction in self.predictions()],
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Continue with what `state_dict` has returned."""
        self._whole.load_state_dict(saved["weights"])
        if self._custom_state is None or isinstance(saved["moments"], list):
            self._updates.state.update(zip(self._masters.by_name.values(), saved["moments"], strict=True))
        else:
            self._custom_state.load(saved["moments"])
        for prediction, learned in zip(self.predictions(), saved["codec"], strict=True):
            prediction.load(learned)


def train_arm(
    arm: Arm, device: str, state_file: Path, on_progress: Callable[[int], None], model: ExactModel | None = None
) -> Trained:
    """Begin or continue a training whose config has its data. `on_progress` gets the number of finished steps.

    A `model` takes the place of the one that the config describes.
    """
    config = with_custom_codec(arm.config)  # what it learns may depend on the vocabulary, which is known only now
    arm = replace(arm, config=config)
    # The seed changes only weights and routes: all models read the same text, and are judged on the same.
    tokens = OpenTokens(config.data, replace(config.train, seed=0))()
    learner = model or _learner(arm, device)
    first_step = 0
    saved_at = time.monotonic()
    if _is_intact(state_file):
        first_step, state = torch.load(state_file, weights_only=True)
        learner.load_state_dict(state)
    round_ends = {steps.stop for steps in config.rounds.starting_at(0)}

    def on_step(step: ReferenceStep) -> None:
        nonlocal saved_at
        if step.loss is None:
            return
        if not math.isfinite(step.loss):
            raise _DivergedError
        done = step.step + 1
        if done in round_ends and time.monotonic() - saved_at >= SAVE_S:
            with atomic_write(state_file) as file:
                torch.save((done, learner.state_dict()), file)
            saved_at = time.monotonic()
        on_progress(done)

    with suppress(_DivergedError):
        train_steps(
            learner, config.optimizer, config.train, tokens, on_step, config.codec_steps, first_step, device=device
        )
        # The model is judged as it would be exported: without rounding, unless its boundaries are a part of it.
        coding = Coding.CODEC if model_boundaries(config.model, config.codec, config.layout) else Coding.DENSE
        with evaluating(learner):
            loss = _held_out_loss(learner, tokens, coding, device)
            if math.isfinite(loss):
                sample = _sample(learner, tokens, coding, device)
                return Trained(arm.role, arm.label, size_of(config.model), loss, sample)
    return Trained(arm.role, arm.label, size_of(config.model), None, "")


def _is_intact(state_file: Path) -> bool:
    """Whether a saved state exists, with the right checksums. Otherwise its training begins again."""
    try:
        with zipfile.ZipFile(state_file) as archive:
            return archive.testzip() is None
    except OSError, EOFError, ValueError, RuntimeError, zipfile.BadZipFile, zlib.error:
        return False


def _learner(arm: Arm, device: str) -> ExactModel | StackedReplicas:
    config = arm.config
    if arm.role is not Role.ROUNDS:
        return ExactModel(config, device, is_frozen=arm.role is Role.FROZEN)
    routes = flowing_routes(config) if config.averaging.flowing else regular_routes(config)
    return StackedReplicas(config, routes, device)


@torch.no_grad()
def _held_out_loss(learner: Learner, tokens: CorpusTokens | MixedTokens, coding: Coding, device: str) -> float:
    count = min(HELD_OUT_ROWS, tokens.description.validation_windows)
    rows = torch.from_numpy(np.stack([tokens.validation_sample(number) for number in range(count)])).long().to(device)
    batches = torch.split(rows, ROWS_AT_ONCE)
    losses = [mean_cross_entropy(learner.logits(ids[:, :-1], ids[:, 1:], coding, None), ids[:, 1:]) for ids in batches]
    return fmean([loss.item() for loss in losses], [len(ids) for ids in batches])


@torch.no_grad()
def _sample(learner: Learner, tokens: CorpusTokens | MixedTokens, coding: Coding, device: str) -> str:
    """Return how the model continues a held-out text."""
    generator = torch.Generator().manual_seed(0)
    ids: list[int] = tokens.validation_sample(0)[:PROMPT_TOKENS].tolist()
    for _ in range(WRITTEN_TOKENS):
        row = torch.tensor([[*ids, ids[-1]]]).to(device)
        logits = learner.logits(row[:, :-1], row[:, 1:], coding, None)[0, -1].cpu()
        ids.append(int(torch.multinomial((logits / TEMPERATURE).softmax(-1), 1, generator=generator)))
    return tokens.tokenizer.decode(ids)
