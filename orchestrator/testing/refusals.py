"""The settings that need processes, Ray or the time of day, which a run in virtual time does not have."""

from __future__ import annotations

from collections.abc import Iterator

from actors.interface.fault_schedule import DRIVER
from actors.limits.config import LimitsConfig
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.participants.specs import fault_schedule

LIMITS = ("up_mbps", "gb_per_day", "hours", "compute_share")


def check_settings(config: RunConfig) -> None:
    """Raise ConfigError for a setting that cannot be played. The config need not be resolved."""
    for setting, what in _unplayable(config):
        raise _refusal(setting, what)


def check_faults(config: RunConfig) -> None:
    """Raise ConfigError for a fault that cannot be played. The config is resolved."""
    for fault in fault_schedule(config):
        if DRIVER in fault.who:
            raise _refusal(f"`{fault}`", "harm the driver, which is the calling process")


def _refusal(setting: str, what: str) -> ConfigError:
    return ConfigError(f"tessera.testing cannot {what}: leave out {setting}, or use tessera.simulate.")


def _unplayable(config: RunConfig) -> Iterator[tuple[str, str]]:
    sections = {"local": config.local}
    overrides = {f"local.overrides[{number}]": entry for number, entry in enumerate(config.local.overrides)}
    for name, section in (*sections.items(), *overrides.items()):
        for key in ("data_parallel", "tensor_parallel"):
            if (getattr(section, key) or 1) > 1:
                yield f"{name}.{key}", "give a participant several devices"
    if not config.site.starts_all:
        yield "mesh.invitation_dir", "be one site of a larger run"
    if config.serve.answers:
        yield "serve.only" if config.serve.only else "serve.while_training", "answer requests"
    if config.telemetry.eval_tasks:
        yield "telemetry.eval_tasks", "evaluate while it trains"
    if config.mesh.remove_voters_after_s:
        yield "mesh.remove_voters_after_s", "remove lost voters"
    for key in LIMITS:
        if getattr(config.limits, key) != getattr(LimitsConfig(), key):
            yield f"limits.{key}", "keep a machine's limits"
