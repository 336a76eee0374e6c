"""Builds the codecs that compress, and tries whether a GPU lets them learn the same as a processor."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor

from sharding.codecs.base import Codec
from sharding.codecs.formats import AllChannelsFormat, Direction, Format, QuantizedFormat, TransformFormat
from sharding.codecs.learning_steps import predicts_gradients
from sharding.compression.all_channels import AllChannelsCodec
from sharding.compression.calibration import Calibration
from sharding.compression.prediction import Prediction
from sharding.compression.quantized import QuantizedCodec
from sharding.compression.transform import TransformCodec
from sharding.config import AveragingConfig, ModelConfig
from sharding.optimizers.exact_products import FEW_COLUMNS


def new_calibration(model: ModelConfig) -> Calibration:
    """Return the calibration of one boundary, which has learned nothing yet."""
    return Calibration(model.vocab_size, model.boundary_width)


def build_codec(
    format_: Format,
    dtype: torch.dtype,
    model: ModelConfig,
    direction: Direction,
    calibration: Calibration | None,
    averaging: AveragingConfig,
) -> Codec:
    """Return the codec that sends this format, and decodes it as `dtype`."""
    match format_:
        case QuantizedFormat():
            return QuantizedCodec(format_, dtype, dither=direction is Direction.BACKWARD and format_.bits < 8)
        case TransformFormat():
            predicts = direction is Direction.FORWARD or predicts_gradients(averaging)
            return TransformCodec(format_, dtype, model.vocab_size, predicts)
        case AllChannelsFormat():
            return AllChannelsCodec(format_, dtype, calibration)
        case _:
            raise AssertionError(f"no codec sends {format_}")


def _learning(device: str) -> list[Tensor]:
    prediction = Prediction(vocab_size=7, kept=FEW_COLUMNS + 2, rate=0.3)
    generator = np.random.default_rng(0)
    prediction.load(torch.from_numpy(generator.standard_normal(len(prediction.state), np.float32)))
    prediction.learn(torch.from_numpy(generator.random(prediction.sums_shape, np.float32)), device)
    return [prediction.state]


TRIALS = {"the codec's learning": _learning}
