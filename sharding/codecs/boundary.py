"""The codecs of one boundary between two stages."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from sharding.codecs.all_channels import AllChannelsCodec
from sharding.codecs.base import Arrays, Codec, Known
from sharding.codecs.coefficients.calibration import Calibration
from sharding.codecs.custom import CustomCodec
from sharding.codecs.dense import DenseCodec
from sharding.codecs.formats import (
    AllChannelsFormat,
    CustomFormat,
    DenseFormat,
    Direction,
    QuantizedFormat,
    TransformFormat,
    message_format,
)
from sharding.codecs.learning_steps import EXACT, predicts_gradients
from sharding.codecs.preparation import codec_for, is_calibrated
from sharding.codecs.quantized import QuantizedCodec
from sharding.codecs.transform import TransformCodec
from sharding.config import AveragingConfig, CodecConfig, ModelConfig
from sharding.dtypes import DTYPES
from sharding.plan.codec_steps import Coding


@dataclass(frozen=True)
class Boundary:
    """How activations and gradients travel between two neighbouring stages. Both sides build the same."""

    forward: Codec
    """The codec of activations."""
    backward: Codec
    """The codec of the activations' gradients."""
    calibration: Calibration | None = None
    """The calibration of `transform` above 4x for pretrained weights."""
    others: Mapping[Coding, Boundary] = field(default_factory=dict, compare=False)
    """The boundary for each other coding, used while a run calibrates or checks its codecs."""

    def using(self, coding: Coding) -> Boundary:
        """Return the codecs for a microbatch that travels in this way."""
        return self if coding is Coding.CODEC else self.others[coding]

    @property
    def learners(self) -> Mapping[Direction, TransformCodec]:
        """The codecs that learn. Both sides give them the same sums, see `TransformCodec.observe`."""
        codecs = {Direction.FORWARD: self.forward, Direction.BACKWARD: self.backward}
        return {direction: codec for direction, codec in codecs.items() if isinstance(codec, TransformCodec)}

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
        forward = codecs.forward
        backward = codecs.backward
        assert isinstance(forward, QuantizedCodec)
        assert isinstance(backward, QuantizedCodec)
        # In fp32, as the sides may compute with different types.
        x_BTD = QuantizedCodec(forward.format, torch.float32).decode(activations, device)
        g_BTD = QuantizedCodec(backward.format, torch.float32).decode(gradients, device)
        return self.calibration.observe(x_BTD, g_BTD, known.ids)


def build_boundary(
    codec: CodecConfig, model: ModelConfig, compute_type: str = "", averaging: AveragingConfig = EXACT
) -> Boundary:
    """Return the codecs that the config asks for, with the settings that it has for all boundaries.

    Args:
        codec: settings of the run.
        model: of the run. Its type is that of the messages of a dense codec.
        compute_type: type of decoded tensors, fp32 or bf16. If empty, that of the model.
        averaging: of the run; it says how often the codecs learn.
    """
    dtype = getattr(torch, DTYPES[compute_type or model.dtype].torch_name)
    calibration = Calibration(model.vocab_size, model.boundary_width) if is_calibrated(codec, model) else None
    boundaries = {}
    for coding in Coding:
        forward, backward = (
            _codec(codec_for(coding, codec), model, way, dtype, calibration, averaging) for way in Direction
        )
        boundaries[coding] = Boundary(forward, backward)
    return replace(boundaries.pop(Coding.CODEC), calibration=calibration, others=boundaries)


def _codec(
    codec: CodecConfig,
    model: ModelConfig,
    direction: Direction,
    dtype: torch.dtype,
    calibration: Calibration | None,
    averaging: AveragingConfig,
) -> Codec:
    format_ = message_format(codec, model, direction)
    match format_:
        case DenseFormat():
            return DenseCodec(format_, dtype)
        case QuantizedFormat():
            return QuantizedCodec(format_, dtype, dither=direction is Direction.BACKWARD and format_.bits < 8)
        case TransformFormat():
            predicts = direction is Direction.FORWARD or predicts_gradients(averaging)
            return TransformCodec(format_, dtype, model.vocab_size, predicts)
        case AllChannelsFormat():
            return AllChannelsCodec(format_, dtype, calibration)
        case CustomFormat():
            return CustomCodec(format_, dtype, codec, model, direction)
        case _:
            raise AssertionError(f"no codec sends {format_}")


def build_boundaries(
    codec: CodecConfig, model: ModelConfig, stages: int, averaging: AveragingConfig = EXACT
) -> tuple[Boundary, ...]:
    """Return the codecs of all boundaries of a pipeline, in its order."""
    return tuple(build_boundary(codec.at(number), model, averaging=averaging) for number in range(stages - 1))
