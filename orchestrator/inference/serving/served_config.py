"""The config of `tessera serve`: the model's settings come from its checkpoint, and nothing trains or is saved."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Collection, Sequence
from typing import Any

from pydantic import TypeAdapter, ValidationError

from actors.inference.serving_setup import with_codec
from checkpoint.format.errors import IncompatibleError
from orchestrator.artifacts.export.base_model import base_name, locate_base
from orchestrator.artifacts.export.places import Found, find_checkpoint
from orchestrator.artifacts.export.trained_parts import with_trained_parts
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.config.given import Given, config_files, from_file, verbatim
from orchestrator.config.loading import load, plain_values
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.config.sources import from_arguments, merged
from orchestrator.data.config import NO_CORPUS, is_hub_name
from sharding.codecs.narrow_boundaries import model_boundaries
from sharding.config import INT8, CodecConfig, LayoutConfig, ModelConfig
from sharding.pretrained.adapters import is_adapter_source
from sharding.pretrained.hub import CONFIG, hub_name_in
from sharding.pretrained.model_settings import with_installed_transformers

NO_TRAINING = ("serve.only=true", "checkpoint.url=", "train.on_stage_lost=wait")
NO_DATA = (f"data.source={NO_CORPUS}", "data.mix=[]", "codec.name=dense", "codec.overrides=[]")
"""Settings that turn the data and the codec off, so that the training run's config file can be used as it is."""
TOKENIZER = ("tokenizer", "tokenizer_revision", "tokenizer_hash", "vocab_size", "num_ids", "fingerprint")
NO_RESUME = {"resume": "", "resume_commit": None, "resume_timeline": None, "skip_steps": 0}
SHORTEST = 2
"""`train.seq_len` of a pretrained model, so that its own context counts."""


def is_model(source: str) -> bool:
    """Whether a user means a model in the format of transformers, and not a run's checkpoints."""
    folder = os.path.expanduser(source)
    has_config = any(os.path.isfile(os.path.join(folder, name)) for name in (CONFIG, f"adapter_{CONFIG}"))
    is_mistyped_path = os.path.isdir(os.path.dirname(folder) or ".")
    is_other_model = os.path.isfile(folder) or os.path.isdir(os.path.join(folder, "snapshots"))  # the error names it
    return has_config or is_other_model or (is_hub_name(source) and not is_mistyped_path)


SOURCE_SETTINGS = (
    *("checkpoint.url", "checkpoint.resume", "checkpoint.resume_commit"),
    *("model.pretrained", "mesh.invitation_dir"),
)
"""They say what is served, so they are read before the config is loaded."""
OF_A_TRAINING = {"data.source", "data.mix", "train.steps", "train.epochs", "optimizer.lr"}
"""A config with one of these is meant to serve what it has trained, and not the model that it has begun with."""


def served_config(
    source: str,
    path: str | Sequence[str] | None = None,
    overrides: Sequence[str] = (),
    *,
    commit: int | None = None,
    base: str = "",
) -> RunConfig:
    """Return the config that serves a model. Raises ValueError.

    Args:
        source: checkpoints, as `find_checkpoint` takes them, or a pretrained model. Empty: those of the config.
        path: of one or more config files.
        overrides: settings as `key=value`.
        commit: of the checkpoint; None for the newest good one.
        base: where the pretrained model of a fine-tuning is now.
    """
    arguments = from_arguments(overrides)
    given = merged([*map(from_file, config_files(path)), arguments])
    given |= plain_values(given, SOURCE_SETTINGS)
    arguments = {key: given[key] for key in arguments.keys() & given.keys()}
    source = hub_name_in(source) or source or str(arguments.get("checkpoint.resume") or _named_source(given))
    is_resumed = source == given.get("checkpoint.resume") != given.get("checkpoint.url")
    if commit is None and isinstance(
        chosen := (given if is_resumed else arguments).get("checkpoint.resume_commit"), int
    ):
        commit = chosen
    run = ""
    trained_with = INT8
    if not is_model(source):
        found = find_checkpoint(source, commit)
        layer = _of_checkpoint(found, base, given.keys())
        run = found.manifest.run
        trained_with = TypeAdapter(CodecConfig).validate_python(saved_settings(found.manifest)["codec"])
    elif commit is not None or (base and not is_adapter_source(source)):
        raise ConfigError(f"{source} is a model, and no folder of checkpoints. Leave --commit and --base out.")
    else:
        train = {"seq_len": SHORTEST, "local_snapshot_interval": 0}  # its files are its snapshot
        named = {"pretrained": base, "adapter": source} if base else {"pretrained": source}
        layer = {"model": {**named, "config": "", "lora_rank": 0}, "train": train, "checkpoint": NO_RESUME}
    if "layout.replicas" not in given and not given.get("mesh.invitation_dir"):  # `invite` has the usual default
        layer.setdefault("layout", {})["replicas"] = 1
    config = load(path, [*overrides, *NO_TRAINING, *NO_DATA], stored=[verbatim(layer)])
    if not run and config.model.block:  # an export
        with_trained_parts(config.model, config.train.seq_len)
    config = dataclasses.replace(config, serve=with_codec(config.serve, trained_with))
    if config.site.starts_all:  # a training run's config may have holders, for which there is nothing to do here
        config = dataclasses.replace(config, layout=dataclasses.replace(config.layout, holders=0))
    if run and config.run_id == run and not config.site.starts_all:  # its votes and its report would be used
        raise ConfigError(
            f"This invitation is that of the training. Repeat its `tessera invite` with run_id={run}-serve and another "
            "--out, and serve with that run_id and folder."
        )
    is_taken = bool(run) and config.run_id == run and config.site.starts_all  # its report would be replaced
    return dataclasses.replace(config, run_id=f"{run}-serve") if is_taken else config


def _named_source(given: Given) -> str:
    """Return what the settings of a training run make, and only without that what they begin with. Raises
    ConfigError."""
    if given.keys() & OF_A_TRAINING and not given.get("checkpoint.url"):
        raise ConfigError("Name what to serve: the run's output folder, or the one that it printed after `Model:`.")
    for key in ("checkpoint.url", "checkpoint.resume", "model.pretrained"):
        if given.get(key):
            return str(given[key])
    raise ConfigError("Name what to serve: a run's output folder, its checkpoints, or a pretrained model.")


def _of_checkpoint(found: Found, given_base: str, given: Collection[str]) -> dict[str, dict[str, Any]]:
    """Return the settings that follow from a checkpoint. Its layout counts unless the user has chosen one."""
    manifest = found.manifest
    saved = saved_settings(found.manifest)
    try:
        model = TypeAdapter(ModelConfig).validate_python(saved["model"])
        codec = saved["codec"]
        layout = TypeAdapter(LayoutConfig).validate_python(saved["layout"])
        seq_len = saved["train"]["seq_len"]
        boundaries = model_boundaries(model, TypeAdapter(CodecConfig).validate_python(codec), layout)
        data = {key: value for key, value in saved["data"].items() if key in TOKENIZER}
    except ValidationError, ValueError, KeyError:
        raise IncompatibleError(
            f"checkpoint {manifest.id.folder} has no settings of a model that this version of Tessera knows."
        ) from None
    model = with_installed_transformers(model)
    if model.block:
        model = with_trained_parts(model, seq_len)
    base = locate_base(model, found.url, given_base)
    if base is None and model.lora_rank:
        raise ConfigError(
            f"The model {base_name(model)}, which the run has started from, was not found with the same weights: name "
            "its folder with --base."
        )
    if model.is_pretrained and data.get("tokenizer") == model.pretrained:
        data["tokenizer"] = found.url if base is None else base.pretrained
    served = dataclasses.asdict(base or dataclasses.replace(model, pretrained="", revision=""))
    stages: dict[str, Any] = (
        {"max_model_share": layout.max_model_share} if "layout.max_model_share" not in given else {}
    )
    if not {"layout.stages", "layout.layers_per_stage"} & set(given):
        stages |= {"stages": layout.stages, "layers_per_stage": layout.layers_per_stage}
    kept = [boundaries[layer].kept if layer in boundaries else 0 for layer in range(max(boundaries, default=-1) + 1)]
    drafts = saved.get("serve", {}).get("draft_model") == "auto" and "serve.draft_model" not in given
    return {
        "model": served,
        "data": data | {"fingerprint": str(manifest.data_position.get("fingerprint") or data.get("fingerprint", ""))},
        "layout": stages,
        "train": {"seq_len": seq_len},
        "checkpoint": {
            "resume": found.url,
            "resume_timeline": manifest.id.timeline,
            "resume_commit": manifest.id.commit,
        },
        "serve": {"kept_channels": kept} | ({"draft_model": "auto"} if drafts else {}),
    }
