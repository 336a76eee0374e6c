"""Turns omegaconf's DictConfig, as Hydra gives it to a program, into plain settings for the Python API.

A *resolver* is a function behind a reference such as `${name:argument}`, which the program has registered with
omegaconf.
"""

from __future__ import annotations

import contextlib
import copy
import re
from collections.abc import Mapping, Sequence
from typing import Any

from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

# Matches `${now:%H}`, but neither `${train.steps}` nor omegaconf's own `${oc.env:HOME}`.
_CUSTOM_RESOLVER = re.compile(r"\$\{\s*(?!oc\.)[\w.-]+\s*:")


def plain_settings(config: DictConfig, overrides: Mapping[str, Any] | Sequence[str] = ()) -> Any:
    """Return the nested settings of a DictConfig, which stays as it is.

    `???` and references stay for `load`, which knows the overrides and the derived values. Only what exists in this
    process alone is replaced here: custom resolvers, and references into the larger config of which this is a part.
    """
    overridden = copy.deepcopy(config)
    OmegaConf.set_readonly(overridden, False)
    OmegaConf.set_struct(overridden, False)
    with contextlib.suppress(Exception):  # `load` says what is wrong with an override
        if isinstance(overrides, Mapping):
            for key, value in overrides.items():
                OmegaConf.update(overridden, key, value)
        else:
            overridden.merge_with_dotlist(list(overrides))
    is_part = config._get_parent() is not None  # such as `cfg.tessera`, whose references may lead to the rest of `cfg`

    def plain(parent: Any, name: Any, written: Any) -> Any:
        """Return the value `written`, which is `parent[name]`, with the references replaced that `load` could not."""
        try:
            if isinstance(written, dict):
                return {key: plain(parent[name], key, inner) for key, inner in written.items()}
            if isinstance(written, list):
                return [plain(parent[name], index, inner) for index, inner in enumerate(written)]
            if not (isinstance(written, str) and "${" in written and (is_part or _CUSTOM_RESOLVER.search(written))):
                return written
            value = parent[name]
            return _escaped(OmegaConf.to_container(value, resolve=True) if OmegaConf.is_config(value) else value)
        except OmegaConfBaseException, TypeError:  # it may name a default, or an override has replaced it
            return written

    return plain([overridden], 0, OmegaConf.to_container(config, enum_to_str=True))


def _escaped(value: Any) -> Any:
    """Escape each `${` in a resolved value, so that `load` does not take it for a reference."""
    if isinstance(value, dict):
        return {name: _escaped(inner) for name, inner in value.items()}
    if isinstance(value, list):
        return [_escaped(inner) for inner in value]
    return re.sub(r"(\\*)\$\{", r"\1\1\\${", value) if isinstance(value, str) else value
