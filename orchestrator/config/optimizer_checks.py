"""Checks of the two optimizers, and of what they are combined with."""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from typing import Any

from orchestrator.config.local_checks import variants
from orchestrator.config.run_config import ConfigError, RunConfig
from sharding.parts import BUILT_IN, PartError, is_custom, known_names
from sharding.plan.optimizer_traits import SETTINGS, UNSAVED_STATE, outer_traits, traits


def check_optimizers(config: RunConfig) -> None:
    """Raise ConfigError for what cannot work. Some of that shows only once a custom optimizer is described."""
    optimizer = config.optimizer
    averaging = config.averaging
    has_custom_inner = is_custom("optimizer", optimizer.name)
    has_custom_outer = is_custom("outer_optimizer", averaging.outer_optimizer)
    _check_name("optimizer", optimizer.name, optimizer.source_hash)
    _check_name("outer_optimizer", averaging.outer_optimizer, averaging.outer_hash)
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
    try:
        _check_equal_bits(config)
    except PartError as error:
        raise ConfigError(str(error)) from None


def _check_name(kind: str, name: str, source_hash: str) -> None:
    """A part with a hash is that of a ticket or a checkpoint. It is looked for only where it is about to run."""
    if name in BUILT_IN[kind] or (name and source_hash) or name in (known := known_names(kind)):
        return
    meant = difflib.get_close_matches(name.lower(), known, n=1, cutoff=0.7)
    advice = f" Did you mean {meant[0]}?" if meant else ""
    raise ConfigError(f"{SETTINGS[kind]}={name} must be one of {', '.join(known)}.{advice}")


def _check_options(key: str, options: Mapping[str, Any], **settings: str) -> None:
    """`settings`: the options that Tessera sets in every group, and the settings from which it takes them."""
    for option, setting in settings.items():
        if option in options:
            raise ConfigError(f"{key} has {option}, which would have no effect. Set {setting} instead.")


def _check_equal_bits(config: RunConfig) -> None:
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
