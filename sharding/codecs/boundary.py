"""The codecs of one boundary between two stages.

The stages on both sides each call `build_boundary` with the same settings, and so get matching codecs for activations
and for gradients. A *coding* says how one microbatch travels: by the run's codec, by the one of the steps that
calibrate it, or dense for a comparison.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

import torch
from torch import Tensor

from sharding.codecs.base import Arrays, Codec, Known
from sharding.codecs.custom import CustomCodec
from sharding.codecs.dense import DenseCodec
from sharding.codecs.formats import (
    CustomFormat,
    DenseFormat,
    Direction,
    message_format,
)
from sharding.codecs.learning import LearnedCalibration, LearningCodec
from sharding.codecs.learning_steps import EXACT
from sharding.codecs.preparation import codec_for, is_calibrated
from sharding.config import AveragingConfig, CodecConfig, ModelConfig
from sharding.dtypes import DTYPES
from sharding.extensions import Hook
from sharding.plan.codec_steps import Coding

COMPRESSES = "A codec.name that compresses"
_NEW_CALIBRATION: Hook[Callable[[ModelConfig], LearnedCalibration]] = Hook("sharding", "codec_hooks", "new_calibration")
_BUILD_CODEC: Hook[Callable[..., Codec]] = Hook("sharding", "codec_hooks", "build_codec")


@dataclass(frozen=True)
class Boundary:
    """How activations and gradients travel between two neighbouring stages. Both sides build the same."""

    forward: Codec
    """The codec of activations."""
    backward: Codec
    """The codec of the activations' gradients."""
    calibration: LearnedCalibration | None = None
    """The calibration of `transform` above 4x for pretrained weights."""
    build_other: Callable[[Coding], Boundary] | None = field(default=None, compare=False)
    """Builds the boundary for another coding. Only a run that calibrates or checks its codecs needs one."""
    _others: dict[Coding, Boundary] = field(default_factory=dict, compare=False)

    def using(self, coding: Coding) -> Boundary:
        """Return the codecs for a microbatch that travels in this way."""
        if coding is Coding.CODEC:
            return self
        if coding not in self._others:
            assert self.build_other is not None
            self._others[coding] = self.build_other(coding)
        return self._others[coding]

    @property
    def learners(self) -> Mapping[Direction, LearningCodec]:
        """The codecs that learn. Both sides give them the same sums, see `LearningCodec.observe`."""
        codecs = {Direction.FORWARD: self.forward, Direction.BACKWARD: self.backward}
        return {direction: codec for direction, codec in codecs.items() if isinstance(codec, LearningCodec)}

    def encode_gradient(self, g_BTD: Tensor, activations: Arrays, known: Known) -> Arrays:
        """Return the message with the gradient of the activations that came in another message."""
        if hasattr(self.forward, "before_gradient"):  # a program may hand in a codec with only encode and decode
            g_BTD = self.forward.before_gradient(g_BTD, activations)
        return self.backward.encode(g_BTD, known)

    def decode_gradient(self, gradient: Arrays, x_BTD: Tensor, activations: Arrays, known: Known) -> Tensor:
        """Return the gradient of `x_BTD`, which was sent as `activations`, from the message that has come back."""
        g_BTD = self.backward.decode(gradient, str(x_BTD.device), known)
        if hasattr(self.forward, "after_gradient"):
            g_BTD = self.forward.after_gradient(g_BTD, x_BTD, activations, known)
        return g_BTD

    def observe(self, activations: Arrays, gradients: Arrays, known: Known, device: str) -> dict[Direction, Tensor]:
        """Return what both sides learn from the messages of a microbatch; nothing without token ids."""
        if known.ids is None:
            return {}
        messages = {Direction.FORWARD: activations, Direction.BACKWARD: gradients}
        return {
            direction: codec.observe(messages[direction], device, known) for direction, codec in self.learners.items()
        }

    def calibration_sums(self, activations: Arrays, gradients: Arrays, known: Known, device: str) -> Tensor:
        """Return what both sides learn from the messages of a microbatch in a step that calibrates."""
        assert self.calibration is not None
        assert known.ids is not None
        codecs = self.using(Coding.CALIBRATION)
        pair = (codecs.forward, codecs.backward)
        return self.calibration.observe_messages(pair, (activations, gradients), known.ids, device)


def build_boundary(
    codec: CodecConfig, model: ModelConfig, compute_type: str = "", averaging: AveragingConfig = EXACT
) -> Boundary:
    """Return the codecs that the config asks for, with the settings that it has for all boundaries.

    Args:
        codec: settings of the run.
        model: the run's model. Its dtype is that of the messages of a dense codec.
        compute_type: dtype of decoded tensors, fp32 or bf16. If empty, that of the model.
        averaging: the run's settings, which say how often the codecs learn.
    """
    dtype = getattr(torch, DTYPES[compute_type or model.dtype].torch_name)
    calibration = _NEW_CALIBRATION.require(COMPRESSES)(model) if is_calibrated(codec, model) else None
    build = partial(_boundary, codec, model, dtype, calibration, averaging)
    return replace(build(Coding.CODEC), calibration=calibration, build_other=build)


def _boundary(
    codec: CodecConfig,
    model: ModelConfig,
    dtype: torch.dtype,
    calibration: LearnedCalibration | None,
    averaging: AveragingConfig,
    coding: Coding,
) -> Boundary:
    forward, backward = (
        _codec(codec_for(coding, codec), model, direction, dtype, calibration, averaging) for direction in Direction
    )
    return Boundary(forward, backward)


def _codec(
    codec: CodecConfig,
    model: ModelConfig,
    direction: Direction,
    dtype: torch.dtype,
    calibration: LearnedCalibration | None,
    averaging: AveragingConfig,
) -> Codec:
    format_ = message_format(codec, model, direction)
    match format_:
        case DenseFormat():
            return DenseCodec(format_, dtype)
        case CustomFormat():
            return CustomCodec(format_, dtype, codec, model, direction)
        case _:
            return _BUILD_CODEC.require(COMPRESSES)(format_, dtype, model, direction, calibration, averaging)


def build_boundaries(
    codec: CodecConfig, model: ModelConfig, stages: int, averaging: AveragingConfig = EXACT
) -> tuple[Boundary, ...]:
    """Return the codecs of all boundaries of a pipeline, in its order."""
    return tuple(build_boundary(codec.at(number), model, averaging=averaging) for number in range(stages - 1))
