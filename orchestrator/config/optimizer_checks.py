"""Checks the optimizers, the learning rate schedule, and the settings that they are combined with.

The *inner* optimizer takes each step. With local steps, the *outer* one applies the replicas' average after each round.
Either may be *custom*, the user's own code. Some of its traits are known only once it has been *described*, that is,
imported and tried, so those checks are skipped while its description is empty.
"""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from typing import Any

from orchestrator.config.local_checks import variants
from orchestrator.config.run_config import ConfigError, RunConfig
from sharding.config import OptimizerConfig
from sharding.parts import BUILT_IN, PartError, is_custom, is_known, known_names
from sharding.plan.lr_schedule import SCHEDULES, learning_rate
from sharding.plan.optimizer_traits import SETTINGS, UNSAVED_STATE, outer_traits, traits
from sharding.plan.schedule_table import parse_schedule_table

MOST_OF_THE_FIRST_WEIGHTS = 0.1
"""The user is warned if the first step's weights make up more than this share of the final moving average."""


def check_optimizers(config: RunConfig) -> None:
    """Raise ConfigError for what cannot work. Some of that shows only once a custom optimizer is described."""
    optimizer = config.optimizer
    averaging = config.averaging
    has_custom_inner = is_custom("optimizer", optimizer.name)
    has_custom_outer = is_custom("outer_optimizer", averaging.outer_optimizer)
    check_name("optimizer", optimizer.name, optimizer.source_hash)
    check_name("outer_optimizer", averaging.outer_optimizer, averaging.outer_hash)
    _check_schedule(config)
    for number, group in enumerate(optimizer.groups):
        if not group.match.strip(". ") or (group.lr_ratio is None and group.weight_decay is None):
            raise ConfigError(
                f"optimizer.groups[{number}] needs a pattern, and lr_ratio or weight_decay. Write it as "
                "{match: layers.0, lr_ratio: 0.1}."
            )
    if optimizer.options and not has_custom_inner:
        raise ConfigError(f"optimizer.options is for a custom optimizer, but {optimizer.name} is built in.")
    if averaging.outer_options and not has_custom_outer:
        raise ConfigError(
            f"averaging.outer_options is for a custom outer optimizer, but {averaging.outer_optimizer} is built in."
        )
    _check_options("optimizer.options", optimizer.options, lr="optimizer.lr", weight_decay="optimizer.weight_decay")
    _check_options("averaging.outer_options", averaging.outer_options, lr="averaging.outer_lr")
    for key, local in variants(config.local).items():
        if has_custom_inner and local.offload == "disk":
            raise ConfigError(
                f"The optimizer {optimizer.name!r} needs whole matrices and their state in memory, so use "
                f"{key}.offload=cpu instead of disk."
            )
    # An optimizer that `has_modes` keeps weights of its own, between which its train() and eval() switch.
    if config.model.moves_biases and optimizer.description and traits(optimizer).has_modes:
        raise ConfigError(
            f"The optimizer {optimizer.name!r} keeps weights of its own, which would undo the moves of the routers' "
            "biases: use another one, or set model.expert_balance=0."
        )
    if optimizer.ema and optimizer.description and traits(optimizer).has_modes:
        raise ConfigError(
            f"The optimizer {optimizer.name!r} averages the weights itself, for its eval(). Leave optimizer.ema out."
        )
    try:
        _check_equal_bits(config)
    except PartError as error:
        raise ConfigError(str(error)) from None


def _check_schedule(config: RunConfig) -> None:
    optimizer = config.optimizer
    check_name("schedule", optimizer.schedule, optimizer.schedule_table)
    if optimizer.schedule_table:
        try:
            parse_schedule_table(optimizer.schedule_table)
        except ValueError as error:
            raise ConfigError(str(error)) from None
    # A running job that has left its custom schedule still has the table.
    if optimizer.schedule_options and not (is_custom("schedule", optimizer.schedule) or optimizer.schedule_table):
        raise ConfigError(f"optimizer.schedule_options is for a custom schedule, but {optimizer.schedule} is built in.")


def check_built_in_schedule(name: str, run: str) -> None:
    """Raise ConfigError for a custom schedule, in a kind of run whose length others change without its function."""
    if name not in SCHEDULES:
        raise ConfigError(f"In {run}, optimizer.schedule must be one of {', '.join(SCHEDULES)}.")


def check_name(kind: str, name: str, source_hash: str) -> None:
    """Raise ConfigError if the name of an optimizer or a schedule is neither built in nor a known custom part.

    With a `source_hash`, the name comes from a ticket or a checkpoint. It is accepted here, and its code is looked for
    only where it is about to run.
    """
    if name in BUILT_IN[kind] or (name and source_hash) or is_known(kind, name):
        return
    known = known_names(kind)
    meant = difflib.get_close_matches(name.lower(), known, n=1, cutoff=0.7)
    advice = f" Did you mean {meant[0]}?" if meant else ""
    raise ConfigError(f"{SETTINGS[kind]}={name} must be one of {', '.join(known)}.{advice}")


def _check_options(key: str, options: Mapping[str, Any], **settings: str) -> None:
    """Refuse options that Tessera would overwrite. `settings` maps each to the setting that supplies it."""
    for option, setting in settings.items():
        if option in options:
            raise ConfigError(f"{key} has {option}, which would have no effect. Set {setting} instead.")


def _check_equal_bits(config: RunConfig) -> None:
    """Refuse a custom optimizer after whose step the replicas' weights could differ in any bit.

    That happens if an operation rounds differently between replicas, or if its saved state is incomplete.
    """
    averaging = config.averaging
    inner = traits(config.optimizer).inexact_operation if config.optimizer.description else ""
    outer = outer_traits(averaging).inexact_operation if averaging.outer_description else ""
    if averaging.has_local_steps:  # each replica has its own inner optimizer
        inner = ""
    for name, problem in ((config.optimizer.name, inner), (averaging.outer_optimizer, outer)):
        if problem == UNSAVED_STATE:
            raise ConfigError(
                f"The optimizer {name!r} takes other steps once it is restored, so keep all that it changes in "
                "`self.state[weight]` or in its groups."
            )
    if inner:
        raise ConfigError(
            f"The optimizer {config.optimizer.name!r} uses `{inner}`, whose bits differ between replicas, so it needs "
            "local steps: set averaging.interval to 2 or more."
        )
    if outer:
        raise ConfigError(
            f"The outer optimizer {averaging.outer_optimizer!r} uses `{outer}`, whose bits differ between replicas, so "
            "write its step with arithmetic, square roots, sums and matrix products only."
        )


def schedule_warnings(optimizer: OptimizerConfig, steps: int) -> list[str]:
    """Return a line for each phase that a run of `steps` updates never reaches, or that begins within another.

    Such configs run, so these are warnings.
    """
    start = optimizer.schedule_start
    peak = start + optimizer.warmup_steps
    if start and start >= steps:
        return [
            f"Warning: optimizer.schedule_start={start} is not before train.steps={steps}, so the learning rate stays "
            f"at {learning_rate(optimizer, 0, steps):.3g}. Lower the first, or raise the second."
        ]
    if is_custom("schedule", optimizer.schedule):
        return []
    decay_start = optimizer.decay_start if optimizer.schedule == "wsd" else None
    lines = []
    # A trial of a few steps with the default warm-up is no mistake.
    is_chosen = optimizer.warmup_steps != OptimizerConfig.warmup_steps
    if is_chosen and (peak > steps or (peak == steps > 1 and optimizer.schedule != "constant")):
        lines.append(
            f"Warning: optimizer.warmup_steps={optimizer.warmup_steps} lasts until step {peak:,}, and "
            f"train.steps={steps} ends the run during it, at a learning rate of "
            f"{learning_rate(optimizer, steps - 1, steps):.3g}. Shorten the warm-up, or raise train.steps."
        )
    if decay_start is not None and decay_start >= steps:
        lines.append(
            f"Warning: optimizer.decay_start={decay_start} is not before train.steps={steps}, so the learning rate "
            "never decays. Lower the first, or raise the second."
        )
    elif optimizer.schedule == "wsd" and peak < steps:
        # By default, the decay takes the last tenth of the schedule.
        begins = start + (steps - start) * 9 // 10 if decay_start is None else decay_start
        if begins < peak:
            lines.append(
                f"Warning: the decay begins at step {begins:,}, before optimizer.warmup_steps="
                f"{optimizer.warmup_steps} ends at step {peak:,}, so the learning rate drops at once there. Set "
                f"optimizer.decay_start to at least {peak}, or shorten the warm-up."
            )
    return lines


def ema_warnings(optimizer: OptimizerConfig, steps: int) -> list[str]:
    """Return a line if a run of `steps` updates is too short for its moving average to forget the first weights."""
    kept = optimizer.ema ** (steps - 1)
    if not optimizer.ema or steps < 2 or kept <= MOST_OF_THE_FIRST_WEIGHTS:
        return []
    return [
        f"Warning: with optimizer.ema={optimizer.ema}, the model that is validated and exported after {steps:,} steps "
        f"is still {kept:.0%} that of the first step. The average spans about {1 / (1 - optimizer.ema):,.0f} steps: "
        "lower it, or train longer."
    ]
