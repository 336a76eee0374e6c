"""Who the trustees of a club are, and how its members are told."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from checkpoint.config import CheckpointConfig
from checkpoint.format.seal import MAX_TRUSTEES, OWNER, key_name
from orchestrator.config.run_config import ConfigError
from orchestrator.trustees.key_folder import KeyFolder, played_key, played_keys


def check_hosted_trustees(settings: CheckpointConfig) -> None:
    """Raise ConfigError if the host's machine alone could open the checkpoints of these settings."""
    here = {str(one.key.public) for one in (KeyFolder.load_or_create(OWNER), *played_keys())}
    own = [one for one in settings.trustees if "." not in one or one in here]
    if len(own) >= settings.trustees_needed:
        raise ConfigError(
            "With these checkpoint.trustees and checkpoint.threshold, this machine alone could open the model: set "
            "checkpoint.trustees=[] to make the first members the trustees, or name the keys of other people."
        )


def hosted_trustees(settings: CheckpointConfig, founders: Sequence[str]) -> CheckpointConfig:
    """Return the settings with public keys: those that the config names, or else those of the founders.

    The first founder is the owner. Raises ValueError, OSError.
    """
    named = [one if "." in one else str(played_key(one).key.public) for one in settings.trustees]
    return replace(settings, trustees=named or list(founders[:MAX_TRUSTEES]), owner=founders[0])


def trustee_names(settings: CheckpointConfig, host: str, known: Mapping[str, str] | None = None) -> list[str]:
    """Return the names by which the members know the trustees. `known` has those of earlier hosts, by their keys."""
    names = {settings.owner: host, **(known or {})}
    return [names.get(one) or key_name(one) for one in settings.trustees]


def who_can_open(settings: CheckpointConfig, host: str, known: Mapping[str, str] | None = None) -> str:
    """Return a line that says who can open the model, and which losses it survives."""
    *first, last = trustee_names(settings, host, known)
    people = f"{', '.join(first)} and {last}" if first else last
    needed = settings.trustees_needed
    spare = len(settings.trustees) - settings.trustees_needed
    who = f"Any {needed} of {people}" if spare else f"Only {people}"
    opens = f"{who}{' together' * (needed > 1)} can open the model"
    if not spare:
        return f"{opens}, so it survives a lost disk only if each has made a `tessera backup`."
    if not settings.keepers:
        return f"{opens}, and it survives the loss of {spare} of their keys, but not that of its store."
    disks = min(spare, settings.keepers - 1)
    lost = "any one disk" if disks == 1 else f"{disks} disks"
    return f"{opens}. While all of them have their keys, it survives the loss of {lost}."
