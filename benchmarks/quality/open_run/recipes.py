"""The study of rounds: the tokens that eight replicas need with a recipe, by the search and the control of a trial.

The search has one seed and half the tokens. The figures come from two other seeds, of which the first also chooses
between two rates. The boundaries are exact, since the study of designs has their cost.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from statistics import fmean

from benchmarks.quality.open_run.designs import RELEASED_RECIPE, SOAP, shipped
from orchestrator.planning.trial.arms import Arm, Role, arms_of
from orchestrator.planning.trial.candidates import Candidate
from orchestrator.planning.trial.procedure import tune_candidate
from orchestrator.planning.trial.results import Results, TokenFactor, Trained
from orchestrator.planning.trial.scale import Scale, scale_of
from orchestrator.planning.trial.tuning import MOMENTA, Train, Tuning, train_tuned, tune, with_optimizer_settings

WIDTH = 32
REPLICAS = 8
SEEDS = (1, 2)
RECIPES = {"token_factor_released": RELEASED_RECIPE, "token_factor": ()}
"""Figure -> the settings that differ from the shipped ones."""
VARIANTS = (
    (0.5, ()),
    (1.0, ("averaging.interval=16",)),
    (1.0, ("averaging.interval=2",)),
    (1.0, ("averaging.outer_momentum=0.7",)),
    (1.5, ("averaging.outer_momentum=0.2",)),
    (1.0, ("averaging.outer_lr=1.4",)),
    (0.5, ("averaging.outer_lr=2.0",)),
    (2.0, ("averaging.outer_lr=0.6",)),
    (1.0, ("averaging.outer_momentum=0.3", "averaging.outer_lr=1.4")),
    (0.5, ("averaging.outer_lr=0.9", "averaging.outer_momentum=0.8")),
    (1.0, ("optimizer.muon_momentum=0.95",)),
    (1.0, ("optimizer.muon_momentum=0.5", "optimizer.beta1=0.5")),
    (1.0, ("averaging.bits=32", "averaging.flowing=false")),
)
"""Changes of the released recipe, each with a multiple of its best rate. A longer outer step gets a lower one."""


@dataclass(frozen=True)
class Measured:
    """The control or a recipe, at its best rate."""

    tuning: Tuning
    by_seed: Sequence[Trained]

    @property
    def mean(self) -> Trained:
        """A training with the mean loss of the seeds."""
        losses = [trained.loss for trained in self.by_seed if trained.loss is not None]
        return replace(self.by_seed[0], loss=fmean(losses) if len(losses) == len(self.by_seed) else None)


def rounds_scale(width: int = WIDTH) -> Scale:
    """Return the scale of `tessera trial --width WIDTH --replicas 8`."""
    return scale_of(shipped(), width, replicas=REPLICAS)


def arm_of(role: Role, label: str, scale: Scale, *settings: str) -> Arm:
    """Return a training of the shipped config's trial, with other settings and without a codec."""
    arms = arms_of(shipped("codec.name=dense", *settings), scale)
    return replace(next(arm for arm in arms if arm.role is role), label=label)


def tuned_control(scale: Scale, train: Train) -> tuple[Arm, Tuning]:
    """Return the control, which is the same for all recipes, and its search."""
    arm = arm_of(Role.PLAIN, "control", scale, *RELEASED_RECIPE)
    return arm, tune(arm, train, MOMENTA)


def tuned_recipe(label: str, settings: Sequence[str], scale: Scale, train: Train) -> tuple[Arm, Tuning]:
    """Return the rounds of a recipe, and their search."""
    arm = arm_of(Role.ROUNDS, label, scale, *settings)
    return arm, tune_candidate(Candidate(arm.config, settings), arm, train)


def measured(arm: Arm, tuning: Tuning, train: Train) -> Measured:
    """Train an arm at its best rate with each seed. As in a trial, the first also tries half that rate."""

    def seeded(seed: int) -> Arm:
        return Arm(
            arm.role, f"{arm.label}, seed {seed}", replace(arm.config, train=replace(arm.config.train, seed=seed))
        )

    first, second = map(seeded, SEEDS)
    tuning, trained = train_tuned(first, tuning, train)
    return Measured(tuning, [trained, train(tuning.applied(second))])


def token_factor(scale: Scale, control: Measured, recipe: Measured) -> TokenFactor | None:
    """Return the factor of the seeds' mean losses. The range of chance is a trial's, from the control's seeds."""
    first, second = control.by_seed
    if first.loss is None or second.loss is None or control.mean.loss is None:
        return None
    reseeded = replace(second, role=Role.RESEEDED, loss=control.mean.loss + second.loss - first.loss)
    return Results(scale, [control.mean, reseeded, control.tuning.best]).token_factor(recipe.mean)


def soap_arm(scale: Scale) -> Arm:
    """Return the released rounds with SOAP in the place of Muon."""
    return arm_of(Role.ROUNDS, SOAP, scale, *RELEASED_RECIPE)


def exact_soap_arm(scale: Scale, soap: Tuning) -> Arm:
    """Return the control that could explain SOAP's gain away: exact averages, with the first seed."""
    settings = (*RELEASED_RECIPE, f"train.seed={SEEDS[0]}", "optimizer.muon_momentum=0.9")
    return soap.applied(arm_of(Role.PLAIN, SOAP, scale, *settings))


def variant_arms(scale: Scale, released: Tuning) -> Iterator[Arm]:
    """Yield the trainings that look for a better recipe, with the first seed."""
    for multiple, settings in VARIANTS:
        label = " ".join([f"{multiple:g} times the rate", *settings])
        arm = arm_of(Role.ROUNDS, label, scale, *RELEASED_RECIPE, f"train.seed={SEEDS[0]}", *settings)
        yield with_optimizer_settings(arm, {"lr": multiple * released.changes["lr"]})
