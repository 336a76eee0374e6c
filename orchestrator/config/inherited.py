"""Says which stored settings a command inherits when it continues an earlier training.

The user should have to name only what changes. So the other settings are taken from the earlier run, except those that
describe a machine, and those that were chosen to suit a value which the user has now changed (`BELONG_TO`).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from pydantic_core import to_jsonable_python

from checkpoint.storage.urls import local_path
from orchestrator.config.resolution import values_by_key
from orchestrator.config.run_config import RunConfig
from orchestrator.config.settings import resolved_keys

OF_THE_TRAINING = ("model.", "optimizer.", "train.", "codec.", "averaging.", "data.")
INHERITED = (
    *OF_THE_TRAINING,
    *("layout.", "local.", "consensus.", "shares.", "public.", "mesh.profile", "mesh.direct_links"),
    *("checkpoint.interval", "checkpoint.keep_", "checkpoint.trustee_timeout_s"),
    *("telemetry.prompts", "telemetry.wandb_project", "telemetry.mlflow_experiment"),
)
"""The prefixes of the inherited keys. The others say where a command runs, whom it calls, which code it runs,
or which faults it tries."""
# These keys have a prefix of `INHERITED`, but are not inherited.
OF_A_MACHINE = ("data.cache", "data.urls_only", "local.offload_dir", "layout.majority_cuts")
MAX_POSITIONS = "model.max_positions"
_MODEL = ("model.", "data.tokenizer", "layout.layers_per_stage")
_SOURCE = tuple(f"data.{name}" for name in ("source", "mix", "encoding", "format", "splits", "id_type"))
_RANKS = ("local.tensor_shares", "local.sequence_parallel")
BELONG_TO = {
    "model.preset": _MODEL,
    "model.pretrained": _MODEL,
    "model.config": _MODEL,
    "model.adapter": _MODEL,
    "model.block": ("model.block_options",),
    "model.num_layers": ("layout.layers_per_stage",),
    "model.rope_scaling": ("model.rope_original_positions",),
    "data.source": _SOURCE,
    "data.mix": _SOURCE,
    "data.tokenizer": ("data.tokenizer_revision", "data.vocab_size", "model.vocab_size", "model.separator_id"),
    "train.steps": ("train.epochs",),
    "train.loss": ("train.loss_options", "data.live_columns"),
    "train.epochs": ("train.steps",),
    "train.objective": ("train.similar_questions", "data.ordinary", "data.replay", "optimizer.lr"),
    "optimizer.name": ("optimizer.options",),
    "optimizer.schedule": ("optimizer.schedule_options",),
    "codec.name": ("codec.",),
    "averaging.interval": ("averaging.flowing",),
    "averaging.outer_optimizer": ("averaging.outer_options",),
    "layout.stages": (
        *("layout.layers_per_stage", "layout.reserved_stages", "layout.max_model_share"),
        *("codec.overrides", "local.overrides"),
    ),
    "layout.replicas": ("layout.max_replicas", "local.overrides"),
    "local.tensor_parallel": _RANKS,
}
"""A setting -> the prefixes of the keys that depend on it. If the user changes it, these are not inherited."""


def as_written(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings by key as a user writes them: with `auto`, and without the values that a run has resolved."""
    automatic = {f"train.{name}": "auto" for name in ("seq_len", "steps") if values.get(f"train.auto_{name}")}
    return {key: value for key, value in values.items() if key not in resolved_keys()} | automatic


def plain_settings(config: RunConfig) -> dict[str, Any]:
    """Return the value of each setting, by key, as a file would have it."""
    return dict(to_jsonable_python(values_by_key(config)))


def differences(stored: Mapping[str, Any], config: RunConfig) -> dict[str, Any]:
    """Return the stored value of each setting that differs in `config`."""
    current = as_written(plain_settings(config))
    return {key: value for key, value in as_written(stored).items() if current.get(key, value) != value}


def with_codec_name(taken: Mapping[str, Any], stored: Mapping[str, Any]) -> dict[str, Any]:
    """Add the stored `codec.name` if `taken` has a setting of the codec, which could else select another codec."""
    has_codec = any(key.startswith("codec.") for key in taken)
    return {**taken, "codec.name": stored["codec.name"]} if has_codec else dict(taken)


def without_outdated(stored: Mapping[str, Any], changed: Collection[str]) -> dict[str, Any]:
    """Return stored settings without those that belong to a value which the user has changed."""
    outdated = tuple(start for key in changed for start in BELONG_TO.get(key, ()))
    return {key: value for key, value in stored.items() if not key.startswith(outdated)}


def last_names(value: Any) -> Any:
    """Return a setting's value with only the last name of each path, so that it stays equal when files move."""
    if isinstance(value, list):
        return [last_names(inner) for inner in value]
    if isinstance(value, Mapping):
        return {name: last_names(inner) for name, inner in value.items()}
    return Path(value).name if isinstance(value, str) and local_path(value) is not None else value
