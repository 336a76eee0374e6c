"""The order of a trial's trainings, each of which depends on the searches before it. Does not import torch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.trial.arms import Arm, Role, arms_of, described_settings, tried_settings
from orchestrator.planning.trial.candidates import Candidate, bytes_per_token
from orchestrator.planning.trial.results import Compared, Results, Trained
from orchestrator.planning.trial.scale import Scale
from orchestrator.planning.trial.tuning import MOMENTA, Train, Tuning, train_tuned, tune, with_optimizer_settings
from sharding.codecs.learning_steps import EXACT
from sharding.config import DENSE

CONTROL_LABEL = "control"


def conduct(candidates: Sequence[Candidate], scale: Scale, train: Train, *, with_frozen: bool = False) -> Results:
    """Train the control, the plain models and the candidates, of which the first is the run itself."""
    run = candidates[0].config
    arms = arms_of(run, scale, with_frozen=with_frozen)
    plain = arms[0]
    tuning, trained_plain = train_tuned(plain, tune(plain, train, MOMENTA), train)
    control = tuning.applied(plain).config.optimizer
    speedup = control.lr / plain.config.optimizer.lr
    trainings = {plain.label: trained_plain}
    for arm in arms[1:]:
        if arm.role is Role.HALF_TOKENS:
            trainings[arm.label] = replace(tuning.best, label=arm.label)
        elif arm.role not in (Role.BOUNDARIES, Role.ROUNDS):
            changes = {**tuning.changes, "lr": speedup * arm.config.optimizer.lr}  # a narrower model has a higher rate
            trainings[arm.label] = train(with_optimizer_settings(arm, changes))
    exact = replace(run, model=replace(run.model, codec_ends=""), codec=DENSE, averaging=EXACT)
    rows = [_row(CONTROL_LABEL, exact, scale, [plain], tuning, [trained_plain])]
    rows += [_judged(candidate, scale, train, tuning.applied(plain).config) for candidate in candidates]
    controls = [trained for trained in trainings.values() if trained.role is not Role.FROZEN]
    frozen = [trained for trained in trainings.values() if trained.role is Role.FROZEN]
    return Results(scale, [*controls, *rows[1].trainings, *frozen], rows[1].settings, rows)


def tune_candidate(candidate: Candidate, arm: Arm, train: Train) -> Tuning:
    """Search as for the control. With several replicas, though, the momentum is a part of what is judged."""
    is_exact = arm.config.layout.replicas == 1
    free = tuple(name for name in MOMENTA if is_exact and not candidate.sets(f"optimizer.{name}"))
    return tune(arm, train, free)


def _judged(candidate: Candidate, scale: Scale, train: Train, control: RunConfig) -> Compared:
    arms = [arm for arm in arms_of(candidate.config, scale) if arm.role in (Role.BOUNDARIES, Role.ROUNDS)]
    if candidate.settings:
        arms = [replace(arm, label=f"{candidate.label}: {arm.label}") for arm in arms]
    *parts, whole = arms
    # A plan prices boundaries and rounds apart, so the boundaries alone differ from the control in nothing else.
    trainings = [train(replace(arm, config=replace(arm.config, optimizer=control.optimizer))) for arm in parts]
    tuning, trained = train_tuned(whole, tune_candidate(candidate, whole, train), train)
    trainings.append(trained)
    averaging = whole.config.averaging if whole.role is Role.ROUNDS else EXACT
    return _row(candidate.label, replace(candidate.config, averaging=averaging), scale, arms, tuning, trainings)


def _row(
    label: str, run: RunConfig, scale: Scale, arms: Sequence[Arm], tuning: Tuning, trainings: Sequence[Trained]
) -> Compared:
    return Compared(
        label=label,
        bytes_per_token=bytes_per_token(run, scale.replicas),
        settings={} if arms[-1].role is Role.PLAIN else tried_settings(arms),
        optimizer=tuning.changes,
        searched=tuning.searched,
        is_at_edge=tuning.is_at_edge,
        trainings=trainings,
        run_settings=described_settings(run),
    )


def planned_arms(candidates: Sequence[Candidate], scale: Scale, *, with_frozen: bool = False) -> list[Arm]:
    """Return the trainings of a trial whose searches all begin at the best rate. The plain model comes first."""
    arms: list[Arm] = []

    def note(arm: Arm) -> Trained:
        arms.append(arm)
        return Trained(arm.role, arm.label, 1, float(len(arms)), "")

    conduct(candidates, scale, note, with_frozen=with_frozen)
    return sorted(arms, key=lambda arm: arm.role is not Role.PLAIN)
