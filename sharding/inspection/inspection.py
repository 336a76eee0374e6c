"""Checks, describes and measures a model of transformers. It needs the config, and reads no weights.

`inspect_model` is the entry point. It compares the stages of a *tiny copy* (a narrow model with random weights) with
the uncut copy (`comparison.py`), describes the real model (`description.py`), measures its layers
(`layer_costs.py`), and finds what tensor and context parallelism can split (`sublayers.py`, `context_trial.py`). The
results become settings of `ModelConfig`.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any

import torch

from sharding.architecture import Architecture
from sharding.generic.library import BrokenConfigError, library, quietly, read_config
from sharding.inspection.comparison import Comparison
from sharding.inspection.context_trial import splits_tokens
from sharding.inspection.description import Inspected
from sharding.inspection.layer_costs import costs_in_type, layer_costs
from sharding.inspection.lengths import dense_tokens, position_limit
from sharding.inspection.sublayers import find_sublayers
from sharding.inspection.tiny_copy import TinyCopy, first_line, tiny_copy
from sharding.pretrained.transformers_version import UnfitModelError, installed_version, requirement
from sharding.sublayers import sublayers_text


def inspect_model(config: Mapping[str, Any], names: Collection[str] = (), *, is_new: bool = False) -> dict[str, Any]:
    """Return the values of `ModelConfig` for a model. Raises UnfitModelError with the reason why it cannot be used.

    Args:
        config: the content of its config.json.
        names: those of the tensors in its files. Without any, they are those that transformers would write.
        is_new: whether transformers has to give each tensor its initial values.
    """
    return dict(_inspected(json.dumps(config, sort_keys=True), frozenset(names), is_new))


def is_computable(config: Mapping[str, Any]) -> bool:
    """Whether transformers can compute a few tokens with the layers of a config. It is far quicker than the check."""
    try:
        with quietly():
            architecture = Inspected(config, None, tiny_copy(config, 0).returns).architecture
            list(costs_in_type(replace(architecture, has_cache=False), 2, torch.float32))
    except Exception:  # hundreds of architectures have no error in common
        return False
    return True


def checked_again(architecture: Architecture, version: str) -> Architecture:
    """Check a description from another `version` of transformers again with the installed one. Raises ValueError."""
    try:
        with quietly():
            copy, behaviour = _compared(architecture.config)
    except Exception as error:
        raise ValueError(
            f"transformers {installed_version()} cannot compute this model in stages ({first_line(error)}): run "
            f"`pip install '{requirement(version)}'`."
        ) from error
    return replace(architecture, returns=copy.returns, **behaviour)


def inspect_sublayers(architecture: Architecture) -> str:
    """Return the value of `model.sublayers`. Raises UnfitModelError."""
    with quietly():
        return sublayers_text(find_sublayers(architecture, tiny_copy(architecture.config, 0).config))


@lru_cache(maxsize=8)
def _inspected(text: str, names: frozenset[str], is_new: bool) -> dict[str, Any]:
    config = json.loads(text)
    try:
        with quietly():
            copy, behaviour = _compared(config, is_new=is_new)
            inspected = Inspected(config, names, copy.returns)
            architecture = replace(inspected.architecture, **behaviour)
            sizes = inspected.sizes()
            sizes["max_positions"] = architecture.position_limit or sizes["max_positions"]
            costs, takes_bf16 = layer_costs(architecture, sizes["max_positions"])
            architecture = replace(architecture, takes_bf16=takes_bf16)
            sublayers = find_sublayers(architecture, copy.config)
    except UnfitModelError:
        raise
    except Exception as error:  # hundreds of architectures have no error in common
        raise BrokenConfigError(f"transformers fails on it ({first_line(error)})") from error
    return sizes | {
        "architecture": architecture.text(),
        "layer_costs": [value for of_kind in costs for value in of_kind],
        "sublayers": sublayers_text(sublayers),
        "splits_tokens": splits_tokens(architecture, copy),
        "transformers_version": installed_version(),
    }


def _compared(config: Mapping[str, Any], *, is_new: bool = False) -> tuple[TinyCopy, dict[str, Any]]:
    """Build a tiny copy, and compare its stages with it. Return it, and the `Architecture` fields that this finds."""
    try:
        copy = tiny_copy(config, 0)
    except ImportError:
        # The encoder of images needs another package. Nobody should install it for a text part that is refused anyway.
        text = read_config(config).get_text_config()
        if "text_config" in config and type(text) in library().MODEL_FOR_CAUSAL_LM_MAPPING:
            _compared(json.loads(text.to_json_string()))
        raise
    comparison = Comparison(copy)
    if is_new:
        comparison.check_initial_values()
    try:
        behaviour = comparison.behaviour()
    except UnfitModelError:
        if not comparison.has_router:
            raise
        behaviour = {}
    if comparison.has_router and not behaviour.get("has_cache"):
        # Where two experts are nearly equally good for a token, rounding decides. That does not happen twice.
        behaviour = Comparison(tiny_copy(config, 1)).behaviour()
    if behaviour["unreached"] and (tokens := dense_tokens(config)) is not None:  # the copy's texts are too short for it
        behaviour["dense_tokens"] = tokens
    return copy, behaviour | {"position_limit": position_limit(config, copy)}
