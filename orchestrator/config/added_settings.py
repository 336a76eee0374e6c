"""Keeps settings that came after ticket 1 out of config hashes, tickets and decisions files while they have defaults.

So adding a setting does not change what a run signs and hands out, and needs no entry here. Its default must mean what
the program did without it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from orchestrator.config.settings import sections, settings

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
ALWAYS_WRITTEN = frozenset(f"{part}.{name}" for part, names in _SHARED_AT_FIRST.items() for name in names.split())
"""The shared settings of ticket 1 and decisions file 2. Never add one."""


def without_added_defaults(values: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested settings without those that have their default and are not in `ALWAYS_WRITTEN`."""
    kept: dict[str, Any] = {}
    for name, value in values.items():
        key = f"{prefix}{name}"
        setting = settings().get(key)
        if setting is None and isinstance(value, Mapping):
            if section := without_added_defaults(value, f"{key}."):
                kept[name] = section
        elif setting is None or key in ALWAYS_WRITTEN or value != setting.default:
            kept[name] = [_entry(key, one) for one in value] if isinstance(value, list) else value
    return kept


def _entry(key: str, entry: Any) -> Any:
    return without_added_defaults(entry, f"{key}[].") if isinstance(entry, Mapping) else entry


def with_defaults(stored: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the sections of a stored config with the default of each added setting that it lacks."""
    complete = {name: dict(stored.get(name, {})) for name in (*stored, *sections())}
    for key, setting in settings().items():
        section, _, name = key.partition(".")
        if section in complete and name.isidentifier() and key not in ALWAYS_WRITTEN:
            complete[section].setdefault(name, setting.default)
    return complete
