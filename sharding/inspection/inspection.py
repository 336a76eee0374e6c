"""Checks, describes and measures a model of transformers. It needs the config, and reads no weights."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any

from sharding.architecture import Architecture
from sharding.generic.library import UnfitModelError, library, quietly, read_config
from sharding.generic.version import installed_version, requirement
from sharding.inspection.comparison import Comparison
from sharding.inspection.costs import layer_costs
from sharding.inspection.description import Inspected
from sharding.inspection.tiny_copy import first_line, tiny_copy


def inspect_model(config: Mapping[str, Any], names: Collection[str] = (), *, is_new: bool = False) -> dict[str, Any]:
    """Return the values of `ModelConfig` for a model. Raises UnfitModelError with the reason why it cannot be used.

    Args:
        config: the content of its config.json.
        names: those of the tensors in its files. Without any, they are those that transformers would write.
        is_new: whether transformers has to give each tensor its initial values.
    """
    return dict(_inspected(json.dumps(config, sort_keys=True), frozenset(names), is_new))


def checked_again(architecture: Architecture, version: str) -> Architecture:
    """Return a description that another version of transformers has made, for this one. Raises ValueError."""
    try:
        with quietly():
            returns, behaviour = _compared(architecture.config)
    except Exception as error:
        raise ValueError(
            f"transformers {installed_version()} cannot compute this model in stages ({first_line(error)}): run "
            f"`pip install '{requirement(version)}'`."
        ) from error
    return replace(architecture, returns=returns, **behaviour)


@lru_cache(maxsize=8)
def _inspected(text: str, names: frozenset[str], is_new: bool) -> dict[str, Any]:
    config = json.loads(text)
    try:
        with quietly():
            returns, behaviour = _compared(config, is_new=is_new)
            inspected = Inspected(config, names, returns)
            architecture = replace(inspected.architecture, **behaviour)
            sizes = inspected.sizes()
            costs = list(layer_costs(architecture, sizes["max_positions"]))
    except UnfitModelError:
        raise
    except Exception as error:  # hundreds of architectures have no error in common
        raise UnfitModelError(f"transformers fails on it ({first_line(error)})") from error
    return sizes | {
        "architecture": architecture.text(),
        "layer_costs": [value for one in costs for value in one],
        "transformers_version": installed_version(),
    }


def _compared(config: Mapping[str, Any], *, is_new: bool = False) -> tuple[int, dict[str, Any]]:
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
        return copy.returns, comparison.behaviour()
    except UnfitModelError:
        if not comparison.has_router:
            raise
    # Where two experts are nearly equally good for a token, rounding decides. That does not happen twice.
    return copy.returns, Comparison(tiny_copy(config, 1)).behaviour()
