"""Fills in the defaults that depend on other settings, such as the codec and those of local steps.

`loading.load` applies them last when it composes a config, and only to settings that the user has not given. Each
`_of_...` function returns a few defaults by key.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import replace
from typing import Any

from orchestrator.config.dropout import dropout_defaults
from orchestrator.config.extension import CONFIG_EXTENSIONS
from orchestrator.config.run_config import RunConfig
from sharding.codecs.formats import codec_method
from sharding.config import CodecOverride
from sharding.parts import is_custom
from sharding.plan.optimizer_traits import traits

_CODEC_OF_SETTING = {
    "ratio": "transform",
    "bits": "transform",
    "forward": "quantized",
    "backward": "quantized",
    "block_size": "quantized",
    "dtype": "dense",
}
"""Setting -> the only codec that uses it. Giving the setting without `codec.name` selects that codec."""

ROUNDED_OVER_THE_INTERNET = (
    "Over the internet (mesh.profile=wan), activations and their gradients travel rounded to 8 bits. "
    "codec.name=dense sends them exactly, in up to four times the bytes."
)


# With these, local steps cost a small model 1.1 % of its loss instead of 4.3 %; see benchmarks/studies/slow_links.md.
LOCAL_STEPS_BETA2 = 0.99
LOCAL_STEPS_OUTER_LR = 0.8


def with_derived_defaults(config: RunConfig, given: Collection[str]) -> RunConfig:
    """Return the config with these defaults. `given` has the keys of the settings that the user has set."""
    defaults = _of_local_steps(config) | _of_rounds(config) | _of_milestones(config) | _of_depth(config)
    defaults |= _of_schedule(config)
    defaults |= dropout_defaults(config, given)
    for extension in CONFIG_EXTENSIONS.all():
        defaults.update(extension.defaults(config))
    for key, value in defaults.items():
        if key not in given:
            section, name = key.split(".")
            changed: dict[str, Any] = {section: replace(getattr(config, section), **{name: value})}
            config = replace(config, **changed)
    return config


def _of_depth(config: RunConfig) -> dict[str, object]:
    """Lower the number of stages to that of the layers, since every stage needs a layer."""
    layout = config.layout
    is_shallow = config.model.num_layers < layout.stages and not layout.layers_per_stage
    return {"layout.stages": config.model.num_layers} if is_shallow else {}


def _of_schedule(config: RunConfig) -> dict[str, object]:
    """Let the `linear` schedule fall to 0, as users know it from transformers."""
    return {"optimizer.min_lr_ratio": 0.0} if config.optimizer.schedule == "linear" else {}


def _of_local_steps(config: RunConfig) -> dict[str, object]:
    """Raise beta2 for local steps, and set the outer learning rate that goes with it.

    Each replica's optimizer sees only its own tokens, so it has to remember more steps.
    """
    averaging = config.averaging
    has_custom = is_custom("optimizer", config.optimizer.name) or is_custom(
        "outer_optimizer", averaging.outer_optimizer
    )
    if not averaging.has_local_steps or config.model.is_pretrained or has_custom:  # only new models were measured
        return {}
    if not traits(config.optimizer).is_adaptive:
        return {}
    return {"optimizer.beta2": LOCAL_STEPS_BETA2, "averaging.outer_lr": LOCAL_STEPS_OUTER_LR}


def _of_rounds(config: RunConfig) -> dict[str, object]:
    """Round the checkpoint and validation intervals up to whole rounds, since either one cuts a round short."""
    interval = config.averaging.interval
    periods = {"checkpoint.interval": config.checkpoint.interval, "train.validate_every": config.train.validate_every}
    return {key: math.ceil(steps / interval) * interval for key, steps in periods.items() if steps % interval}


def _of_milestones(config: RunConfig) -> dict[str, object]:
    """Return a default checkpoint interval that suits `checkpoint.keep_every_n`.

    Only a checkpoint that is written can be kept, so it is an interval near the usual one that meets all milestones.
    """
    usual = config.checkpoint.interval
    every = config.checkpoint.keep_every_n
    length = config.averaging.interval
    if not every or config.site.is_invited:  # sites must agree on the interval, but each has its own retention
        return {}
    # The candidates are whole numbers of rounds, from half to twice the usual interval.
    near = range(math.ceil(usual / 2 / length) * length, 2 * max(usual, length) + 1, length)
    fitting = [steps for steps in near if every % steps == 0]
    return {"checkpoint.interval": min(fitting, key=lambda steps: abs(steps - usual))} if fitting else {}


def with_default_codec(config: RunConfig, given: Collection[str]) -> RunConfig:
    """Return the config with a name for its codec. `given` has the keys of the settings that the user has set.

    Inside one machine or cluster the default is exact. Over the internet it is 8 bits. No default changes the model's
    architecture.
    """
    if "codec.name" in given:
        return config
    asked = (name for setting, name in _CODEC_OF_SETTING.items() if f"codec.{setting}" in given)
    name = next(asked, "quantized" if config.mesh.profile == "wan" else "dense")
    overrides = [_named(override, name) for override in config.codec.overrides]
    return replace(config, codec=replace(config.codec, name=name, overrides=overrides))


def _named(override: CodecOverride, common: str) -> CodecOverride:
    """Give a boundary's override the codec that its own settings imply, unless that is the `common` one."""
    asked = (name for setting, name in _CODEC_OF_SETTING.items() if getattr(override, setting, None) is not None)
    name = override.name or next(asked, common)
    return override if name == common else replace(override, name=name)


def rounding_lines(config: RunConfig) -> list[str]:
    """Return the line with which a run's start says that it rounds as it does by default over the internet."""
    codec = config.codec
    has_8_bits = codec_method(codec.name).has_code_types and codec.forward == codec.backward == "int8"
    is_default = has_8_bits and config.mesh.profile == "wan"
    return [ROUNDED_OVER_THE_INTERNET] if is_default and config.layout.stages > 1 else []
