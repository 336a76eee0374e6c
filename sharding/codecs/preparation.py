"""Which boundaries of a run are calibrated, in which steps, and how their tensors travel meanwhile. No torch.

For a pretrained model, `transform` at a high ratio first *calibrates*: for some steps it collects statistics of the
messages, and nothing is trained. Its lossy codec is also *checked*, by repeating validation microbatches with dense
messages. In preference tuning, steps that *score* the pairs with the reference model follow the calibration.
"""

from __future__ import annotations

from typing import Protocol

from sharding.codecs.coefficients.table_size import calibration_sums
from sharding.codecs.formats import Direction, codec_method, message_format
from sharding.config import DENSE, CodecConfig, ModelConfig
from sharding.plan.codec_steps import CodecSteps, Coding
from sharding.plan.partition import StageSpec
from sharding.train_config import TrainConfig

TOKENS_PER_CHANNEL = 16
"""Default of a calibration. With half as many, SmolLM2 has a seventh more error."""
SLOW_CALIBRATION_WIDTH = 3072
"""From this width on, a calibration takes over two CPU minutes a boundary, and no plan suggests one."""
MAX_CALIBRATION_STEPS = 256


class StepSizes(Protocol):
    """The settings of the `train` section that decide the size of a step and of a validation."""

    @property
    def num_microbatches(self) -> int:
        """The number of microbatches in a step."""

    @property
    def microbatch_size(self) -> int:
        """The sequences in a microbatch."""

    @property
    def seq_len(self) -> int:
        """The tokens in a sequence."""

    @property
    def validation_microbatches(self) -> int:
        """The number of microbatches in a validation."""


def codec_steps(codec: CodecConfig, model: ModelConfig, train: StepSizes, stages: int) -> CodecSteps:
    """Return the steps in which a run calibrates and checks its codec."""
    boundaries = [codec.at(number) for number in range(stages - 1)]
    steps = tuple(codec.calibration_steps)
    if not steps and any(is_calibrated(boundary, model) for boundary in boundaries):
        steps = tuple(range(calibration_length(codec, model, train)))
    is_lossy = not all(
        message_format(boundary, model, Direction.FORWARD).is_exact(model.dtype) for boundary in boundaries
    )
    checks = is_lossy and model.is_pretrained
    scoring = _scoring(train, len(steps)) if isinstance(train, TrainConfig) else ()
    if not checks:
        return CodecSteps(steps, scoring=scoring)
    return CodecSteps(steps, train.validation_microbatches, _advice(codec, model, boundaries), scoring)


def _scoring(train: TrainConfig, first: int) -> tuple[range, ...]:
    """Return the ranges of steps that score pairs.

    They follow the calibration, so that the scores have passed the same codec as those that they are compared with.
    """
    if bounds := train.scoring_steps:
        return tuple(map(range, bounds[0::2], bounds[1::2], strict=False))
    return (range(first, first + train.scoring_length),) if train.scoring_length else ()


def _advice(codec: CodecConfig, model: ModelConfig, boundaries: list[CodecConfig]) -> str:
    """Return the settings of the next more accurate codec."""
    also = ", also in codec.overrides" if codec.overrides else ""
    if any(is_calibrated(boundary, model) for boundary in boundaries):
        return f"a lower codec.ratio, such as 4, or more codec.calibration_tokens{also}"
    if any(codec_method(boundary.name).has_ratio for boundary in boundaries):
        return f"codec.name=quantized{also}"
    if any(codec_method(boundary.name).has_code_types and boundary.forward == "int4" for boundary in boundaries):
        return f"codec.forward=int8, or codec.name=transform{also}"
    return f"codec.name=dense codec.dtype=model{also}"


def calibration_length(codec: CodecConfig, model: ModelConfig, train: StepSizes) -> int:
    """Return how many steps one calibration takes."""
    tokens = codec.calibration_tokens or TOKENS_PER_CHANNEL * model.boundary_width
    return min(MAX_CALIBRATION_STEPS, -(-tokens // (train.num_microbatches * train.microbatch_size * train.seq_len)))


def is_calibrated(codec: CodecConfig, model: ModelConfig) -> bool:
    """Whether a boundary with these settings has a calibration."""
    return message_format(codec, model, Direction.FORWARD).needs_calibration


def codec_for(coding: Coding, codec: CodecConfig) -> CodecConfig:
    """Return the settings with which tensors cross a boundary that has `codec`."""
    return {Coding.CODEC: codec, Coding.CALIBRATION: CodecConfig("quantized"), Coding.DENSE: DENSE}[coding]


def used_codecs(codec: CodecConfig, model: ModelConfig, train: StepSizes, stages: int) -> list[CodecConfig]:
    """Return the settings of the boundaries, and `dense` if a check sends it: no message of a run is larger."""
    boundaries = [codec.at(number) for number in range(stages - 1)]
    return [*boundaries, DENSE] if codec_steps(codec, model, train, stages).compared else boundaries


def calibration_values(codec: CodecConfig, model: ModelConfig, stage: StageSpec) -> int:
    """Return how many values the replicas of a stage add up in a step that calibrates, instead of their gradient."""
    ends = [] if stage.embedding else [stage.index - 1]
    if not stage.head:
        ends.append(stage.index)
    count = sum(is_calibrated(codec.at(number), model) for number in ends)
    return max(1, count * sum(calibration_sums(model.vocab_size, model.boundary_width)))
