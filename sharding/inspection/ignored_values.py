"""Finds the values of a config.json that transformers accepts, and that its model never uses.

A misspelt or misplaced key would silently have no effect, so the user is told of such keys before a run starts.

transformers keeps any key as an attribute, and some models read keys that their config's class does not declare. So a
key counts as used if the model's source names it, and another value of it gives another config.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
import re
import sys
from collections.abc import Iterator, Mapping
from typing import Any

from sharding.generic.library import library, model_class, plain_config, quietly, read_config
from sharding.pretrained.config_keys import IgnoredValue, meant_key

ROTARY = ("rope_scaling", "rope_parameters")
OF_EVERY_MODEL = re.compile(
    r"model_type|(torch_)?dtype|use_cache|initializer_range|init_std|tie_word_embeddings|vocab_size|.*_token_id"
    r"|max_position_embeddings|num_hidden_layers|layer_types|per_layer_config|is_causal|tokenizer_class"
)
"""The library's common code or Tessera reads these."""
OF_EVERY_ROTARY = ("rope_type", "type", "rope_theta")


def ignored_values(content: Mapping[str, Any]) -> list[IgnoredValue]:
    """Return the ignored values of the text model's config, which must be one that transformers can build."""
    with quietly():
        config = read_config(content)
        text = config.get_text_config()
        source = inspect.getsource(sys.modules[model_class(config).__module__])
        if text is not config and type(text) in library().MODEL_FOR_CAUSAL_LM_MAPPING:
            source += inspect.getsource(sys.modules[library().MODEL_FOR_CAUSAL_LM_MAPPING[type(text)].__module__])
        return list(_Search(plain_config(content), source).section(config, ()))


class _Search:
    """Goes through the sections of a config.json. `source` is that of its model."""

    def __init__(self, content: dict[str, Any], source: str) -> None:
        self._content = content
        self._source = source
        self._whole = read_config(content).to_dict()

    def section(self, config: Any, path: tuple[str, ...]) -> Iterator[IgnoredValue]:
        """Yield the ignored values of the section at `path`, for which transformers has built `config`."""
        written = _at(self._content, path)
        defaults = {field.name: field.default for field in dataclasses.fields(config)}
        known = [*defaults, *config.attribute_map, *(["rope_theta"] if "rope_parameters" in defaults else [])]
        for key, value in written.items():
            place = ".".join((*path, key))
            if key in config.sub_configs:
                is_of_text = key == "text_config" or config.get_text_config() is config
                if is_of_text and isinstance(value, dict) and dataclasses.is_dataclass(getattr(config, key)):
                    yield from self.section(getattr(config, key), (*path, key))
            elif key in ROTARY and isinstance(value, dict):
                yield from self._rotary(config, place, value)
            elif value is None or OF_EVERY_MODEL.fullmatch(key) or hasattr(library().PreTrainedConfig, key):
                continue
            elif key == "partial_rotary_factor" and "rope_parameters" in defaults:
                if value != 1 and not self._rotates_with(key, config.rope_parameters):
                    yield IgnoredValue(place, value, f"{config.model_type} turns all channels of a head")
            elif key not in known and "text_config" in config.sub_configs and hasattr(config.text_config, key):
                if value != getattr(config.text_config, key):
                    yield IgnoredValue(place, value, "the text model has its own", f"text_config.{key}")
            elif self._is_read(config, key):
                if value != self._made_of(config, key) and not self._changes_config(path, key):
                    yield IgnoredValue(place, value, "transformers drops it, or lets other values overrule it")
            elif key not in known:
                yield IgnoredValue(place, value, "transformers does not know it here", meant_key(key, known))
            elif value != defaults.get(key):
                yield IgnoredValue(place, value, "transformers' model never reads it")

    def _made_of(self, config: Any, key: str) -> Any:
        """Return the value that the config has ended up with."""
        rotary = getattr(config, "rope_parameters", None) or {}
        return config.to_dict().get(config.attribute_map.get(key, key), rotary.get(key))

    def _is_read(self, config: Any, key: str) -> bool:
        """Whether the source of the model or of its config class reads a key, under any of its names."""
        own = config.attribute_map.get(key, key)
        if own not in config.to_dict():  # the config's constructor has taken it
            return True
        names = "|".join(
            map(re.escape, {own, *(name for name, target in config.attribute_map.items() if target == own)})
        )
        declared = inspect.getsource(sys.modules[type(config).__module__])
        owner = "" if own in config.__dataclass_fields__ else "config"  # any other object may have such an attribute
        in_model = re.search(rf"{owner}(\.|, \"|\.get\(\")({names})\b", self._source)
        return bool(in_model or re.search(rf"(self\.|\(\"|self, \")({names})\b", declared))

    def _changes_config(self, path: tuple[str, ...], key: str) -> bool:
        """Whether another number for a key gives another config. A value that is no number counts as used."""
        changed = copy.deepcopy(self._content)
        value = _at(changed, path)[key]
        if not isinstance(value, int | float):
            return True
        _at(changed, path)[key] = not value if isinstance(value, bool) else 2 * value + 1
        try:
            return bool(read_config(changed).to_dict() != self._whole)
        except Exception:  # each config class has its own errors, and it has looked at the value
            return True

    def _rotary(self, config: Any, place: str, given: Mapping[str, Any]) -> Iterator[IgnoredValue]:
        """Yield the ignored values of a section of rotary settings."""
        if "rope_parameters" not in self._source:
            yield IgnoredValue(place, dict(given), f"{config.model_type} has no such positions")
            return
        for key, value in given.items():
            if isinstance(value, dict):  # a kind of layer has its own
                yield from self._rotary(config, f"{place}.{key}", value)
            elif value is not None and key not in OF_EVERY_ROTARY and not self._rotates_with(key, given):
                known = [*library().modeling_rope_utils.RopeParameters.__annotations__]
                meant = "" if key in known else meant_key(key, known)
                yield IgnoredValue(f"{place}.{key}", value, f"the rope_type {_kind(given)} does not use it", meant)

    def _rotates_with(self, key: str, rotary: Mapping[str, Any]) -> bool:
        """Whether the model's source, or the function of this `rope_type`, names a key."""
        function = library().modeling_rope_utils.ROPE_INIT_FUNCTIONS.get(_kind(rotary))
        return f'"{key}"' in self._source + (inspect.getsource(function) if function else "")


def _kind(rotary: Mapping[str, Any]) -> str:
    return str(rotary.get("rope_type") or rotary.get("type") or "default")


def _at(content: dict[str, Any], path: tuple[str, ...]) -> dict[str, Any]:
    for name in path:
        content = content[name]
    return content
