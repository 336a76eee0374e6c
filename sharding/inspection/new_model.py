"""Makes the config of a model that trains from random values, from the config.json of any model of its family.

`new_config` completes the config and fits it to the run's tokenizer. `inspect_new_model` checks the result, and if
transformers fails on it, searches for the setting that the user has to add.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from sharding.architecture import BALANCE_WEIGHTS, config_value
from sharding.generic.library import (
    BrokenConfigError,
    balance_switch,
    library,
    model_class,
    plain_config,
    quietly,
    read_config,
)
from sharding.inspection.inspection import inspect_model, is_computable
from sharding.inspection.misfit_defaults import misfit_defaults
from sharding.inspection.tiny_copy import first_line
from sharding.pretrained.transformers_version import UnfitModelError

OF_THE_FILES = ("dtype", "torch_dtype")
"""These describe published weights. `model.dtype` decides for new ones."""


def inspect_new_model(content: Mapping[str, Any], vocab_size: int, pad_token_id: int) -> dict[str, Any]:
    """Return the values of `ModelConfig` for the arguments of `new_config`. Raises UnfitModelError."""

    def works(changed: Mapping[str, Any], padding: int = pad_token_id) -> bool:
        try:
            return is_computable(new_config(changed, vocab_size, padding))
        except UnfitModelError:
            return False

    try:
        return inspect_model(new_config(content, vocab_size, pad_token_id), is_new=True)
    except BrokenConfigError:
        if works(content):  # the fault lies elsewhere
            raise
        if pad_token_id < 0 and works(content, 0):
            raise UnfitModelError(
                "it needs an id for padding: set model.pad_token_id to one that no text has"
            ) from None
        if not (misfits := misfit_defaults(content, works)):
            raise
    named = ", ".join(f"{name}={json.dumps(value)}" for name, value in misfits.items())
    raise UnfitModelError(f"its values do not fit transformers' default {named}: set that in its config.json")


def new_config(content: Mapping[str, Any], vocab_size: int, pad_token_id: int) -> dict[str, Any]:
    """Return the complete config of the text model, with a head of its own. Raises UnfitModelError.

    Args:
        content: of a config.json. transformers fills in what it leaves out.
        vocab_size: replaces that of the config, unless it is 0.
        pad_token_id: replaces that of the config, which may be a word of the run's tokenizer. -1 stands for none.
    """
    try:
        with quietly():
            config = _text_part(read_config(content))
            changes = {"architectures": [model_class(config).__name__], "tie_word_embeddings": False}
            values = json.loads(config.to_json_string()) | changes
    except UnfitModelError:
        raise
    except Exception as error:  # each config class has its own errors for values that do not fit
        raise BrokenConfigError(f"transformers refuses its values ({first_line(error)})") from error
    values["vocab_size"] = vocab_size or config.vocab_size
    values["pad_token_id"] = pad_token_id if 0 <= pad_token_id < values["vocab_size"] else None
    switch = balance_switch(content)
    if config_value(content, *BALANCE_WEIGHTS) is None and all(switch.values()):  # it has turned on no weight
        switch = {}
    return {name: value for name, value in plain_config(values).items() if name not in OF_THE_FILES} | switch


def _text_part(config: Any) -> Any:
    """Return the config of the text model alone. An encoder of images would stay random, since no text passes it."""
    text = config.get_text_config()
    if text is config or config.is_encoder_decoder:
        return config
    if type(text) not in library().MODEL_FOR_CAUSAL_LM_MAPPING:
        raise UnfitModelError(f"transformers has no language model for its text part {type(text).__name__} alone")
    text.architectures = None
    return text
