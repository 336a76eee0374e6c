"""Chooses the codec of a config that names none. No default changes the model's architecture."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from orchestrator.config.run_config import RunConfig
from sharding.codecs.formats import codec_method
from sharding.config import CodecOverride

_CODEC_OF_SETTING = {
    "ratio": "transform",
    "bits": "transform",
    "forward": "quantized",
    "backward": "quantized",
    "block_size": "quantized",
    "dtype": "dense",
}
"""Whoever gives one of these settings has asked for the only codec that uses it."""

ROUNDED_OVER_THE_INTERNET = (
    "Over the internet (mesh.profile=wan), activations and their gradients travel rounded to 8 bits. "
    "codec.name=dense sends them exactly, in up to four times the bytes."
)


def with_default_codec(config: RunConfig, given: Collection[str]) -> RunConfig:
    """Return the config with a name for its codec. `given` has the keys of the settings that the user has set.

    Inside one machine or cluster the default is exact. Over the internet it is 8 bits.
    """
    if "codec.name" in given:
        return config
    asked = (name for setting, name in _CODEC_OF_SETTING.items() if f"codec.{setting}" in given)
    name = next(asked, "quantized" if config.mesh.profile == "wan" else "dense")
    overrides = [_named(override, name) for override in config.codec.overrides]
    return replace(config, codec=replace(config.codec, name=name, overrides=overrides))


def _named(override: CodecOverride, common: str) -> CodecOverride:
    asked = (name for setting, name in _CODEC_OF_SETTING.items() if getattr(override, setting, None) is not None)
    name = override.name or next(asked, common)
    return override if name == common else replace(override, name=name)


def rounding_lines(config: RunConfig) -> list[str]:
    """Return the line with which a run's start says that it rounds as it does by default over the internet."""
    codec = config.codec
    has_8_bits = codec_method(codec.name).has_code_types and codec.forward == codec.backward == "int8"
    is_default = has_8_bits and config.mesh.profile == "wan"
    return [ROUNDED_OVER_THE_INTERNET] if is_default and config.layout.stages > 1 else []
