"""The pretrained model that a run has started from: where it is now, and what its small files say.

A LoRA checkpoint lacks the frozen weights, and an export keeps some files of this *base* model. Its folder may have
moved since the run, so `locate_base` looks for it, and recognises it by the hash of its weights.
"""

from __future__ import annotations

import dataclasses
import os
from typing import Any

from orchestrator.artifacts.saved.places import nearby
from orchestrator.artifacts.saved.pretrained_folders import remembered_folder
from sharding.config import ModelConfig
from sharding.pretrained.files import WeightFiles, commit_of
from sharding.pretrained.hub import HUB_NAME, PretrainedError, is_folder, model_file, read_json

GENERATION_CONFIG = "generation_config.json"


def is_from_hub(model: ModelConfig) -> bool:
    """Whether a run had its model from the Hub. A folder has no revision, so its name is never looked up there."""
    return bool(model.revision and HUB_NAME.fullmatch(model.pretrained))


def base_name(model: ModelConfig) -> str:
    """Return the name of the pretrained model without any folders of a machine."""
    return model.pretrained if is_from_hub(model) else os.path.basename(model.pretrained.rstrip("/")) or "its model"


def locate_base(model: ModelConfig, place: str, given: str = "") -> ModelConfig | None:
    """Return the settings with the place where the pretrained model is now; None without one, or if it is not found.

    Args:
        model: from the checkpoint.
        place: of the checkpoints.
        given: the user's folder, or name on the Hub.

    Raises PretrainedError if `given` is not that model.
    """
    if given:
        if not model.is_pretrained:
            raise PretrainedError("This model has not started from a pretrained one. Leave --base out.")
        revision = commit_of(given, model.revision if given == model.pretrained else "")
        source = os.path.abspath(os.path.expanduser(given)) if is_folder(given) else given
        if model.pretrained_hash not in ("", WeightFiles.of(source, revision).pin()):
            raise PretrainedError(f"{given} has other weights than {base_name(model)}, which the run has started from.")
        return dataclasses.replace(model, pretrained=source, revision=revision)
    if is_from_hub(model):
        return model
    remembered = remembered_folder(model.pretrained_hash) if model.pretrained_hash else ""
    for folder in filter(is_folder, dict.fromkeys((remembered, *nearby(model.pretrained, place)))):
        try:
            if model.pretrained_hash in ("", WeightFiles.of(folder, "").pin()):
                return dataclasses.replace(model, pretrained=folder, revision="")
        except PretrainedError:
            continue  # it only has the same name
    return None


def base_file(base: ModelConfig | None, name: str) -> dict[str, Any]:
    """Return the content of a JSON file of the pretrained model; empty if it cannot be had, since none is essential."""
    try:
        path = None if base is None else model_file(base.pretrained, base.revision, name)
        return {} if base is None or path is None else read_json(path, base.pretrained)
    except PretrainedError:
        return {}


def end_ids(base: ModelConfig | None, of_tokenizer: tuple[int, ...]) -> tuple[int, ...]:
    """Return all ids that end what a model writes. Llama 3 and Qwen name more than their tokenizers do."""
    named = base_file(base, GENERATION_CONFIG).get("eos_token_id") or base_file(base, "config.json").get("eos_token_id")
    listed = [token for token in (named if isinstance(named, list) else [named]) if isinstance(token, int)]
    return tuple(dict.fromkeys((*of_tokenizer, *listed)))
