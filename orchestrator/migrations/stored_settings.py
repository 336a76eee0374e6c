"""Reads stored settings as the release that wrote them meant them, whatever the defaults are today.

Releases up to 0.12.0 left defaults out of tickets, notices and ledgers, and none has the settings that came after it.
`omitted_settings.yaml` has the meaning of each omission.

Its entries never change, and serve both directions. It has `model.lora_rank: 0`, so `completed` adds that value to
stored settings without it, and `as_hashed` drops it before hashing. A new setting therefore changes no existing run's
hash. A *notice* is the description of a club's run that its members receive.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from orchestrator.migrations.setting_names import NEW_NAMES, RETIRED
from orchestrator.migrations.subspace import has_subspace, sending_all_channels

_CODEC = "name forward backward block_size ratio dtype"
_SHARED_AT_FIRST = {
    "model": "preset vocab_size hidden_size num_layers num_heads num_kv_heads intermediate_size rope_theta norm_eps "
    "dtype",
    "optimizer": "name lr beta1 beta2 eps weight_decay momentum muon_momentum max_grad_norm schedule warmup_steps "
    "min_lr_ratio",
    "train": "steps num_microbatches microbatch_size seq_len seed max_in_flight schedule validate_every "
    "validation_microbatches local_snapshot_interval on_stage_lost",
    "data": "source field tokenizer vocab_size holdout cache tokenizer_hash fingerprint",
    "layout": "stages layers_per_stage replicas spares rebalance max_model_share",
    "consensus": "liars",
    "codec": f"{_CODEC} overrides",
    "codec.overrides[]": f"who {_CODEC}",
    "checkpoint": "interval first_timeline resume_timeline resume_commit first_sample",
}
ALWAYS_HASHED = frozenset(f"{part}.{name}" for part, names in _SHARED_AT_FIRST.items() for name in names.split())
"""The settings that ticket format 1 and decisions format 2 shared. They are hashed even at their defaults. Never add
one, since that would change the hash of existing runs."""
_IN_EVERY_CONFIG = frozenset(
    {"run_id", "model", "optimizer", "train", "data", "layout", "mesh", "emulate", "ray", "telemetry", "checkpoint"}
    | {"faults", "churn"}
)


@cache
def omitted() -> Mapping[str, Any]:
    """Return what each setting means where it is left out, by keys such as `train.steps` or `data.mix[].weight`."""
    table = yaml.load(Path(__file__).with_name("omitted_settings.yaml").read_bytes(), yaml.CSafeLoader)
    return {f"{section}.{name}": value for section, values in table.items() for name, value in values.items()}


def is_whole_config(nested: Mapping[str, Any]) -> bool:
    """Whether Tessera has written these sections, as `--dry-run` and a report do, and not a person.

    Up to 0.12.0, `--dry-run` also printed resolved values, and users have kept its output as their config files.
    """
    return nested.keys() >= _IN_EVERY_CONFIG


def completed(stored: Mapping[str, Any], covers: Callable[[str], bool] = lambda key: True) -> dict[str, Any]:
    """Return stored settings, by today's keys, with the meaning of those that they leave out.

    Args:
        stored: by keys such as `train.steps`.
        covers: whether the stored thing speaks of a setting at all. A ticket does not say how many threads to use.
    """
    meant = {key: copy.copy(value) for key, value in omitted().items() if "[]" not in key and covers(key)}
    settings = meant | {NEW_NAMES.get(key, key): value for key, value in stored.items()}
    if has_subspace(settings):
        settings = sending_all_channels(settings)
    return {key: value for key, value in settings.items() if key not in RETIRED}


def completed_sections(stored: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return stored settings by section, with the meaning of those that they leave out; see `completed`.

    Those of `ALWAYS_HASHED` are not filled in. They were never omitted as defaults, but only where they are not signed.
    """
    flat = {f"{section}.{name}": value for section, values in stored.items() for name, value in values.items()}
    sections: dict[str, dict[str, Any]] = {section: {} for section in stored}
    for key, value in completed(flat, lambda key: key not in ALWAYS_HASHED).items():
        section, _, name = key.partition(".")
        sections.setdefault(section, {})[name] = value
    return sections


def former_data_defaults(asked: Mapping[str, Any]) -> dict[str, Any]:
    """Return the old defaults of `data` for the host of a club that a release up to 0.12.0 has begun; else nothing.

    `asked` has the club's first settings. They include none of `data`, which may change with each version of the model.
    """
    if not asked or "layout.max_replicas" in asked:  # every later release has it
        return {}
    names = ("source", "packing", "ordinary") if asked.get("train.objective") == "teach" else ("source",)
    return {f"data.{name}": omitted()[f"data.{name}"] for name in names}


def as_hashed(values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested settings as they are hashed: without those whose value is what an omission means anyway.

    So equal settings have one hash in all releases, and a run goes on with the signatures that it has.
    """
    kept: dict[str, Any] = {}
    for name, value in values.items():
        key = f"{prefix}{name}"
        if key not in omitted() and isinstance(value, Mapping):
            if section := as_hashed(value, f"{key}."):
                kept[name] = section
        elif key not in omitted() or key in ALWAYS_HASHED or value != omitted()[key]:
            kept[name] = [_entry(key, entry) for entry in value] if isinstance(value, list) else value
    return kept


def _entry(key: str, entry: Any) -> Any:
    return as_hashed(entry, f"{key}[].") if isinstance(entry, Mapping) else entry
