"""The settings of earlier releases that have other names today, or are gone."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

NEW_NAMES = {
    "model.width": "model.hidden_size",
    "model.layers": "model.num_layers",
    "model.heads": "model.num_heads",
    "model.kv_heads": "model.num_kv_heads",
    "model.ffn": "model.intermediate_size",
    "model.recompute": "local.activation_checkpointing",
    "optimizer.clip": "optimizer.max_grad_norm",
    "train.microbatches": "train.num_microbatches",
    "train.sequence": "train.seq_len",
    "train.in_flight": "train.max_in_flight",
    "train.keep_every": "train.local_snapshot_interval",
    "train.lost_stage": "train.on_stage_lost",
    "layout.devices": "local.data_parallel",
    "layout.zero": "local.zero_stage",
    "layout.device": "local.device",
    "layout.threads": "local.threads",
    "mesh.host": "mesh.listen",
    "mesh.bundle": "mesh.invitation_dir",
    "mesh.spot": "mesh.preemption_notice",
    "mesh.spot_url": "mesh.preemption_url",
    "checkpoint.every": "checkpoint.interval",
    "checkpoint.last": "checkpoint.keep_last",
    "checkpoint.keep_multiples": "checkpoint.keep_every_n",
    "checkpoint.history": "checkpoint.first_timeline",
    "checkpoint.resume_history": "checkpoint.resume_timeline",
}
"""Old key -> the key that has its meaning."""
RETIRED = {
    "checkpoint.keep_model": "every training keeps its model",
    "model.subspace": "every model learns in all channels",
}
"""Key of a setting that is gone -> why nobody needs it. Stored configs and remembered commands still have it."""
ONCE_DOCUMENTED = ("checkpoint.admission", "checkpoint.keepers")
"""Values that a club resolves, but that earlier releases let its host write. A host must repeat its first config."""


def with_new_names(stored: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the sections of a stored config with today's names."""
    renamed: dict[str, dict[str, Any]] = {}
    for section, values in stored.items():
        for name, value in values.items():
            key = f"{section}.{name}"
            new_section, _, new_name = NEW_NAMES.get(key, key).partition(".")
            renamed.setdefault(new_section, {})[new_name] = value
    return renamed


def with_old_names(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a config that also has each renamed setting under its old name, as reports up to 0.12.0 have it."""
    extended = {name: dict(value) if isinstance(value, Mapping) else value for name, value in config.items()}
    for old, new in NEW_NAMES.items():
        section, name = old.split(".")
        new_section, new_name = new.split(".")
        if section in extended and new_name in extended.get(new_section, {}):
            extended[section][name] = extended[new_section][new_name]
    return extended
