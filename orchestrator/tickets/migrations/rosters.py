"""The rosters that have no tickets, and the defaults of the runs that releases up to 0.12.0 have begun with theirs.

A roster has few settings: each site reads the others from its own config. So a site that repeats its command after an
upgrade has to fill in what that config leaves out as it did before, or the run's signed settings would no longer be its
own.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from orchestrator.migrations.stored_settings import omitted
from sharding.config import ModelConfig

BEFORE_0_12 = 0
OF_0_12 = 1
"""The versions that `converted` gives those that have none."""
OF_0_13 = 3
"""It has today's form, but its run has other defaults."""
_CHANGED = (
    *("consensus.check_share", "layout.holders", "train.on_stage_lost"),
    *("averaging.flowing", "averaging.outer_lr", "optimizer.beta2", "checkpoint.interval", "train.validate_every"),
)
_TRANSFORM_WIDTH = 256
_DATA = ("fingerprint", "vocab_size", "tokenizer_hash")


def is_unsigned_format(stored: Mapping[str, Any]) -> bool:
    """Return whether the first release has written a roster. It neither signed it nor described the data."""
    return set(stored) == {"run_id", "members"}


def converted(stored: Mapping[str, Any], ticket_text: Callable[[Sequence[object]], str]) -> dict[str, Any]:
    """Return an earlier roster in today's form. Raises ValueError or TypeError.

    The signed entries stay as they are, and `read_roster` has verified them by now. What it says of the data and the
    settings becomes a ticket for each founder. Those lack the certificates, which only the founders' folders have.
    """
    roster = {key: stored[key] for key in ("run_id", "members", "signature", "sealed") if key in stored}
    roster["version"] = stored.get("version", OF_0_12 if "level" in stored else BEFORE_0_12)
    addresses = [[member["name"], member["address"]] for member in stored["members"] if member["address"]]
    if addresses:  # a club's founders have none, and have come with tickets of their own
        shared = [_settings(stored), _data(stored), addresses, b"", b"", b""]
        roster["tickets"] = {name: ticket_text([stored["run_id"], name, *shared]) for name, _ in addresses}
    return roster


def _settings(stored: Mapping[str, Any]) -> dict[str, Any]:
    if "version" in stored:
        return dict(stored.get("settings", {}))
    settings = dict(stored.get("model", {}))
    settings |= {f"train.{name}": value for name, value in dict(stored.get("sizes", {})).items()}
    if "separator_id" in stored:
        settings["model.separator_id"] = stored["separator_id"]
    return settings


def _data(stored: Mapping[str, Any]) -> list[Any]:
    if is_unsigned_format(stored):
        return ["", 0, ""]
    data = stored.get("data")
    if not isinstance(data, dict) or data.keys() != set(_DATA):
        raise ValueError("it does not describe the run's data")
    return [data[name] for name in _DATA]


def former_defaults(model: ModelConfig, profile: str, given: Collection[str]) -> dict[str, Any]:
    """Return the shared settings whose defaults have changed since, for a config that names the keys in `given`."""
    has_codec = any(key.startswith("codec.") and key != "codec.ratio" for key in given)
    is_wide_and_new = model.hidden_size >= _TRANSFORM_WIDTH and not model.is_pretrained
    codec = "transform" if profile == "wan" and is_wide_and_new and not has_codec else "quantized"
    return {key: omitted()[key] for key in _CHANGED} | {"codec.name": codec}
