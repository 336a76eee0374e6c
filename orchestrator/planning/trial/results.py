"""Reads what a model is worth, and the tokens that it needs, from the losses of plain ones. Does not import torch.

A training's *token factor* is the tokens that it needs, over those that the control needs for the same loss.
A model's *worth* is the size of the smallest plain model that reaches its loss on the same tokens, over its own size.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import pairwise
from typing import Any, NamedTuple

from pydantic import TypeAdapter

from checkpoint.storage.user_folders import absolute_path
from orchestrator.config.run_config import ConfigError
from orchestrator.planning.trial.arms import Role
from orchestrator.planning.trial.scale import MOST_REPLICAS, MOST_STAGES, Scale

FORMAT = "tessera.trial/1"
BY_DEPTH = (Role.SHALLOWER, Role.LAST_STAGE)
BY_WIDTH = (Role.NARROWER,)
JUDGED = (Role.BOUNDARIES, Role.ROUNDS, Role.FROZEN)
LEAST_NOISE = 0.002
"""Losses differ by at least this share by chance, also if two seeds happen to agree."""
MOST_DOUBLINGS = 10
CLEAR_GAP = 4
"""The plain model has to beat its last stage by this many times the noise."""
NAME = "trial.json"
MOST_BYTES = 1 << 20
MOST_LOSS = 1e6
MOST_STEPS = 1_000_000
NEEDED = {Role.PLAIN, Role.RESEEDED, Role.LAST_STAGE, Role.BOUNDARIES}


@dataclass(frozen=True)
class Trained:
    """The result of one training."""

    role: Role
    label: str
    parameters: int
    """The parameters of its blocks."""
    loss: float | None
    """The loss on held-out text; None if the training has diverged."""
    sample: str


@dataclass(frozen=True)
class Searched:
    """One training of a search."""

    optimizer: Mapping[str, float]
    """The rate and the momenta that it has tried."""
    loss: float | None
    steps: int


@dataclass(frozen=True)
class Compared:
    """The control or a candidate."""

    label: str
    bytes_per_token: float
    """What the run would send at its real size, with the replicas and rounds that were trained."""
    settings: Mapping[str, str]
    """See `tried_settings`. The control has none."""
    optimizer: Mapping[str, float]
    """The best of the settings that were searched."""
    searched: Sequence[Searched]
    is_at_edge: bool
    """Whether the best rate is the highest or the lowest that was tried."""
    trainings: Sequence[Trained]
    """A candidate with rounds has a training of its boundaries alone first."""
    run_settings: Mapping[str, str] = field(default_factory=dict)
    """The same keys as in `settings`, with the values of the run at its real size."""

    @property
    def whole(self) -> Trained:
        """The training with all its settings."""
        return self.trainings[-1]


class TokenFactor(NamedTuple):
    """A token factor, and how far chance could move it."""

    value: float
    low: float
    high: float

    def __str__(self) -> str:
        return f"{self.value:.2f} ({self.low:.2f} to {self.high:.2f})"


class Point(NamedTuple):
    """A plain model."""

    size: float
    """Its parameters over those of the largest."""
    loss: float


class Worth(NamedTuple):
    """A worth between 0 and 1."""

    share: float
    is_upper_bound: bool = False
    """Whether even the smallest plain model, which has this size, is better."""

    def __str__(self) -> str:
        return f"less than {self.share:.2f}" if self.is_upper_bound else f"{self.share:.2f}"


@dataclass(frozen=True)
class Results:
    """All trainings of a trial."""

    scale: Scale
    trainings: Sequence[Trained]
    settings: Mapping[str, str] = field(default_factory=dict)
    """See `tried_settings`."""
    compared: Sequence[Compared] = ()
    """The control, the run's settings, and the further candidates. A stored trial may have none."""

    def of_candidate(self, candidate: Compared) -> Results:
        """Return the results as if a candidate were the run."""
        controls = [trained for trained in self.trainings if trained.role not in JUDGED]
        return replace(self, trainings=[*controls, *candidate.trainings], settings=candidate.settings)

    def of(self, role: Role) -> Trained:
        """Return the first training with a role that every trial has."""
        return next(trained for trained in self.trainings if trained.role is role)

    @property
    def judged(self) -> list[Trained]:
        """The trainings that are no controls."""
        return [trained for trained in self.trainings if trained.role in JUDGED]

    def size(self, trained: Trained) -> float:
        """Return a model's parameters over those of the plain one."""
        return trained.parameters / self.of(Role.PLAIN).parameters

    def curve(self, roles: Sequence[Role]) -> list[Point]:
        """Return the plain model and those with these roles, the smallest first."""
        chosen = (trained for trained in self.trainings if trained.role in (Role.PLAIN, *roles))
        return sorted(Point(self.size(trained), trained.loss) for trained in chosen if trained.loss is not None)

    def _loss(self, role: Role) -> float:
        loss = self.of(role).loss
        return math.inf if loss is None else loss

    @property
    def noise(self) -> float:
        """How much a loss differs by chance."""
        plain = self._loss(Role.PLAIN)
        return max(LEAST_NOISE * plain, abs(self._loss(Role.RESEEDED) - plain))

    @property
    def doubt(self) -> str:
        """Why no worth can be read; empty if one can."""
        if any(trained.loss is None for trained in self.trainings if trained.role not in JUDGED):
            return "A plain model has diverged, so there is nothing to judge by. Check the optimizer's settings."
        gap = self._loss(Role.LAST_STAGE) - self._loss(Role.PLAIN)
        curves = self.curve(BY_DEPTH), self.curve(BY_WIDTH)
        if any(large.loss >= small.loss for curve in curves for small, large in pairwise(curve)):
            reason = "a smaller plain model has learned as much as a larger one"
        elif gap < CLEAR_GAP * self.noise:
            reason = (
                f"the plain model beats its last stage by only {gap:.3f}, and chance moves a loss by {self.noise:.3f}"
            )
        else:
            return ""
        return f"The controls are too close to judge: {reason}. Give the trial more time."

    def worth(self, trained: Trained, shift: float = 0.0) -> Worth | None:
        """Return a training's worth, as if its loss were higher by `shift`; None if it cannot be judged."""
        if self.doubt or trained.loss is None:
            return None
        least = min(_smallest_reaching(trained.loss + shift, self.curve(roles)) for roles in (BY_DEPTH, BY_WIDTH))
        return least._replace(share=least.share / self.size(trained))

    def token_factor(self, trained: Trained) -> TokenFactor | None:
        """Return a training's token factor; None if it has diverged, or if tokens gain too little to tell."""
        if trained.loss is None:
            return None
        return self._factor_of(trained.loss - self._loss(Role.PLAIN))

    def _factor_of(self, gap: float) -> TokenFactor | None:
        """The loss is taken to be linear in the logarithm of the tokens."""
        if not any(trained.role is Role.HALF_TOKENS for trained in self.trainings):
            return None
        doubling = self._loss(Role.HALF_TOKENS) - self._loss(Role.PLAIN)
        if not self.noise < doubling < math.inf:
            return None
        doublings = ((gap + shift) / doubling for shift in (0.0, -self.noise, self.noise))
        return TokenFactor(*(math.pow(2, min(MOST_DOUBLINGS, count)) for count in doublings))

    @property
    def rounds_factor(self) -> float | None:
        """How many times the tokens would make up for the rounds; None without them, or if tokens gain too little."""
        if not any(trained.role is Role.ROUNDS for trained in self.trainings):
            return None
        factor = self._factor_of(max(0.0, self._loss(Role.ROUNDS) - self._loss(Role.BOUNDARIES)))
        return None if factor is None else factor.value

    @property
    def has_prices(self) -> bool:
        """Whether a plan can use the worth of the boundaries, or at least the token factor of the rounds."""
        return not self.doubt or (bool(self.compared) and self.rounds_factor is not None)

    @property
    def _whole(self) -> Trained:
        return [trained for trained in self.judged if trained.role is not Role.FROZEN][-1]

    @property
    def sentence(self) -> str:
        """The answer, for all of the run's settings together: rounds cost tokens, and boundaries parameters."""
        factor = self.token_factor(self._whole)
        if not self.compared or factor is None:
            return self.worth_sentence
        tokens = f"need {factor} times the tokens of the control, which averages exactly."
        if self._whole.role is not Role.ROUNDS:
            return f"{self.worth_sentence} They {tokens}" if not self.doubt else f"These settings {tokens}"
        replicas = "one replica" if self.scale.replicas == 1 else f"{self.scale.replicas} replicas"
        return f"With {replicas} and rounds of {self.settings['averaging.interval']} steps, these settings {tokens}"

    @property
    def worth_sentence(self) -> str:
        """What the model is worth with all of the run's settings."""
        worth = self.worth(self._whole)
        if worth is None:
            return self.doubt or "The training with these settings has diverged, and the plain models have not."
        return f"These settings learn like a plain model of {worth} times the size."

    def as_json(self) -> dict[str, Any]:
        """Return the content of trial.json."""
        worths = {str(trained.role): self.worth(trained) for trained in self.judged}
        content = {
            "schema": FORMAT,
            "sentence": self.sentence,
            "worth": {role: None if worth is None else worth._asdict() for role, worth in worths.items()},
            "scale": asdict(self.scale),
            "settings": dict(self.settings),
            "trainings": [asdict(trained) for trained in self.trainings],
        }
        if not self.compared:
            return content
        factors = (self.token_factor(row.whole) for row in self.compared)
        compared = [
            asdict(row) | {"token_factor": None if factor is None else factor._asdict()}
            for row, factor in zip(self.compared, factors, strict=True)
        ]
        return content | {"token_factor": compared[1]["token_factor"], "compared": compared}


def _smallest_reaching(loss: float, curve: Sequence[Point]) -> Worth:
    """Between two plain models, the loss is taken to be linear in the logarithm of the size."""
    if loss > curve[0].loss:
        return Worth(curve[0].size, is_upper_bound=True)
    for small, large in pairwise(curve):
        if loss >= large.loss:
            way = (small.loss - loss) / (small.loss - large.loss)
            return Worth(small.size * math.pow(large.size / small.size, way))
    return Worth(1.0)


def read_results(place: str) -> Results:
    """Return the results in a trial's folder, or in its file. Raises ConfigError."""
    path = absolute_path(place, "--trial")
    try:
        if path.is_dir():
            path /= NAME
        with path.open("rb") as file:
            stored = json.loads(file.read(MOST_BYTES))
        results = TypeAdapter(Results).validate_python(stored)
        if stored.get("schema") == FORMAT and _is_whole(results):
            return results
    except OSError as error:
        raise ConfigError(f"--trial: {path} cannot be read: {error.strerror}.") from None
    except ValueError, RecursionError:
        pass
    raise ConfigError(f"--trial: {path} is not the {NAME} of a finished `tessera trial` (format {FORMAT}).")


def _is_whole(results: Results) -> bool:
    return (
        2 <= results.scale.stages <= MOST_STAGES
        and 1 <= results.scale.replicas <= MOST_REPLICAS
        and 1 <= results.scale.steps <= MOST_STEPS
        and all(map(_has_trainings, (results, *map(results.of_candidate, results.compared[1:]))))
    )


def _has_trainings(results: Results) -> bool:
    return (
        bool(results.settings)
        and {trained.role for trained in results.trainings} >= NEEDED
        and all(trained.parameters > 0 and 0 <= (trained.loss or 0) < MOST_LOSS for trained in results.trainings)
    )
