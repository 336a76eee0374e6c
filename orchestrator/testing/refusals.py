"""Refuses the settings that need processes, Ray or the time of day, which a run in virtual time does not have.

The virtual driver calls these checks before it starts. Several ranks in one participant are not refused: they are
reduced to one, and the user is told.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from actors.interface.fault_schedule import DRIVER
from actors.limits.config import LimitsConfig
from actors.run_events.settings import SettingNotApplied
from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.participants.specs import fault_schedule
from sharding.local_config import SPLITS

LIMITS = ("up_mbps", "gb_per_day", "hours", "compute_share")


def check_settings(config: RunConfig) -> None:
    """Raise ConfigError for a setting that cannot be simulated. The config need not be resolved."""
    for setting, what in _unplayable(config):
        raise _refusal(setting, what)


def check_faults(config: RunConfig) -> None:
    """Raise ConfigError for a fault that cannot be simulated. The config is resolved."""
    for fault in fault_schedule(config):
        if DRIVER in fault.who:
            raise _refusal(f"`{fault}`", "harm the driver, which is the calling process")


def _refusal(setting: str, what: str) -> ConfigError:
    return ConfigError(f"tessera.testing cannot {what}: leave out {setting}, or use tessera.simulate.")


def unplayed_ranks(config: RunConfig) -> Iterator[SettingNotApplied]:
    """Yield each setting that gives a participant several ranks, which would be processes."""
    sections = {"local": config.local}
    overrides = {f"local.overrides[{number}]": entry for number, entry in enumerate(config.local.overrides)}
    for name, section in (*sections.items(), *overrides.items()):
        for key in SPLITS:
            if (ranks := getattr(section, key) or 1) > 1:
                yield SettingNotApplied.of(f"{name}.{key}", ranks, "tessera.testing computes on one rank", 1)


def on_one_rank(config: RunConfig) -> RunConfig:
    """Return the config with one rank for each participant. ZeRO keeps its stage, and has nothing to split."""
    unset: dict[str, Any] = dict.fromkeys((*SPLITS, "tensor_shares", "sequence_parallel"))
    overrides = [replace(entry, **unset) for entry in config.local.overrides]
    local = replace(config.local.unsplit(), tensor_shares=[], sequence_parallel=False)
    return replace(config, local=replace(local, overrides=overrides))


def _unplayable(config: RunConfig) -> Iterator[tuple[str, str]]:
    if not config.site.starts_all:
        yield "mesh.invitation_dir", "be one site of a larger run"
    for extension in CONFIG_EXTENSIONS.all():
        yield from extension.needs_processes(config)
    if config.mesh.remove_voters_after_s:
        yield "mesh.remove_voters_after_s", "remove lost voters"
    for key in LIMITS:
        if getattr(config.limits, key) != getattr(LimitsConfig(), key):
            yield f"limits.{key}", "keep a machine's limits"
