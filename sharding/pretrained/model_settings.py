"""Derives a model's settings, and chooses between the built-in decoder and transformers' own layers.

The built-in decoder is preferred (`families.py`). Any other model is inspected by an extension, which returns a
description of its layers (`Architecture`). Only that case imports torch.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from sharding.architecture import Architecture
from sharding.config import ModelConfig
from sharding.extensions import Hook, MissingExtensionError
from sharding.pretrained.families import OtherArchitectureError, model_config, settings_of
from sharding.pretrained.files import SINGLE, WeightFiles
from sharding.pretrained.formats import quantization_settings
from sharding.pretrained.hub import PretrainedError, explained, model_file, needs_download
from sharding.pretrained.published import parameter_names
from sharding.pretrained.stored import stored_tensors
from sharding.pretrained.transformers_version import MissingLibraryError, check_transformers, installed_version

# An extension describes the models that need transformers' own layers, by trials with a tiny copy.
_INSPECT_MODEL: Hook[Callable[..., dict[str, Any]]] = Hook("sharding", "inspection", "inspect_model")
_INSPECT_NEW_MODEL: Hook[Callable[..., dict[str, Any]]] = Hook("sharding", "new_model", "inspect_new_model")
_CHECKED_AGAIN: Hook[Callable[[Architecture, str], Architecture]] = Hook("sharding", "inspection", "checked_again")
_INSPECT_SUBLAYERS: Hook[Callable[[Architecture], str]] = Hook("sharding", "inspection", "inspect_sublayers")
_SPLITS_TOKENS: Hook[Callable[[Architecture], bool]] = Hook("sharding", "context_trial", "splits_tokens")
_SAVED_MODEL = "A model of transformers' own layers"


def pretrained_settings(source: str, revision: str, implementation: str = "auto") -> dict[str, Any]:
    """Return the values of `ModelConfig` that a model decides. No weights are read. Raises PretrainedError."""
    config = model_config(source, revision)
    try:
        if implementation == "auto":
            with suppress(OtherArchitectureError):
                return settings_of(config)
        quantization = quantization_settings(config)
        check_transformers()
        inspect_model = _INSPECT_MODEL.require(f"The model {source}")
        names = parameter_names(_tensor_names(source, revision))
        return inspect_model(config, names) | quantization
    except (PretrainedError, MissingLibraryError, MissingExtensionError) as error:
        raise PretrainedError(str(error)) from None
    except ValueError as error:
        raise PretrainedError(f"The model {source} cannot be used: {error}.") from None


def new_model_settings(source: str, content: Mapping[str, Any], vocab_size: int, pad_token_id: int) -> dict[str, Any]:
    """Return the values of `ModelConfig` for a new model; see `new_config`. Raises ValueError."""
    check_transformers()
    inspect_new_model = _INSPECT_NEW_MODEL.require(f"The model {source}")
    try:
        return inspect_new_model(content, vocab_size, pad_token_id)
    except ValueError as error:
        raise PretrainedError(f"The model {source} cannot be used: {error}.") from None


def with_installed_transformers(model: ModelConfig) -> ModelConfig:
    """Return the settings of a saved model for this machine's version of transformers. Raises ValueError.

    If the model was trained with another version, its stages are compared with the whole model again.
    """
    if model.generic is None or model.transformers_version == installed_version():
        return model
    check_transformers()
    checked = _CHECKED_AGAIN.require(_SAVED_MODEL)(model.generic, model.transformers_version)
    model = replace(model, sublayers=sublayers_setting(checked), splits_tokens=splits_tokens_setting(checked))
    return replace(model, architecture=checked.text(), transformers_version=installed_version())


def sublayers_setting(architecture: Architecture) -> str:
    """Return `model.sublayers` for a model that was described without it. Raises ValueError."""
    check_transformers()
    return _INSPECT_SUBLAYERS.require(_SAVED_MODEL)(architecture)


def splits_tokens_setting(architecture: Architecture) -> bool:
    """Return `model.splits_tokens` for a model that was described without it. Raises ValueError."""
    check_transformers()
    return _SPLITS_TOKENS.require(_SAVED_MODEL)(architecture)


def _tensor_names(source: str, revision: str) -> Collection[str]:
    """Return the names of a model's tensors; none for a folder with only a config, which is enough for a plan."""
    files = WeightFiles.of(source, revision)
    if files.index:
        return files.index
    if needs_download(source, revision, SINGLE) and files.states_hash(SINGLE, ""):
        with explained(source, revision):
            remote = files.hub_file(SINGLE)
            remote.fetch_header()
        return stored_tensors(remote.path)
    path = model_file(source, revision, SINGLE)
    return () if path is None else stored_tensors(path)
