"""What other codecs and larger steps would change: settings that matter to the training, so the user decides."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.forecasts import LayoutForecasts, RunLayout
from orchestrator.planning.machines.participant import PlannedParticipant
from sharding.codecs.formats import Direction, message_format
from sharding.config import CodecConfig

LARGER_STEPS = 4


@dataclass(frozen=True)
class SettingChange:
    """Settings beside those of the layout, and what they do."""

    settings: str
    effect: str
    """On the training."""
    speed: float
    """Tokens/s, relative to the plan."""


def setting_changes(
    config: RunConfig, participants: Sequence[PlannedParticipant], layout: RunLayout
) -> list[SettingChange]:
    """Return what other settings would do to the speed of a layout."""
    before = _seconds(config, participants, layout)
    found = []
    transforms = [("codec.name=transform", CodecConfig("transform"), "the model learns less from a token")]
    if config.model.is_pretrained:
        transforms = [
            ("codec.name=transform codec.ratio=4", CodecConfig("transform", ratio=4), "nearly the same loss"),
            ("codec.name=transform codec.ratio=8", CodecConfig("transform", ratio=8), "a calibration, and more loss"),
        ]
    for settings, codec, effect in (
        ("codec.name=dense", CodecConfig("dense"), "activations and gradients are exact"),
        ("codec.name=quantized", CodecConfig("quantized"), "nearly the same loss as with dense"),
        *((settings, codec, f"{effect}, see docs/codecs.md") for settings, codec, effect in transforms),
    ):
        if layout.stages > 1 and not _is_used(codec, config):
            after = _seconds(dataclasses.replace(config, codec=codec), participants, layout)
            found.append(SettingChange(settings, effect, before / after))
    number = LARGER_STEPS * layout.num_microbatches
    train = dataclasses.replace(config.train, num_microbatches=LARGER_STEPS * config.train.num_microbatches)
    after = _seconds(
        dataclasses.replace(config, train=train), participants, dataclasses.replace(layout, num_microbatches=number)
    )
    settings = f"train.num_microbatches={number}"
    found.append(SettingChange(settings, "fewer updates for the same tokens", LARGER_STEPS * before / after))
    return found


def _is_used(codec: CodecConfig, config: RunConfig) -> bool:
    used = config.codec
    return all(message_format(codec, config.model, way) == message_format(used, config.model, way) for way in Direction)


def _seconds(config: RunConfig, participants: Sequence[PlannedParticipant], layout: RunLayout) -> float:
    forecasts = LayoutForecasts(config, participants)
    return float(forecasts.estimate(layout.layers, layout.groups, [layout.num_microbatches])[0])
