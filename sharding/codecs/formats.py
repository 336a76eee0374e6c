"""What the messages between two stages consist of. No torch: a receiver checks a message before memory is allocated.

A `Format` gives the dtypes and shapes of a message's arrays from the settings alone. The built-in codecs are `dense`,
`quantized` (4 or 8 bits a value) and `transform`, which rounds a matrix of coefficients with more bits for larger rows.
It sends those bits as *planes*: one bit of each value of a row. A *gain* is a scale for one token.

Legend: B batch, T tokens, D hidden size.
"""

from __future__ import annotations

import json
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from functools import lru_cache
from typing import Annotated, Any

import numpy as np
from annotated_types import Interval
from pydantic import TypeAdapter, ValidationError

from sharding.codecs.coefficients.table_size import ROW, learned_sums, learning_flops
from sharding.config import CodecConfig, ModelConfig
from sharding.dtypes import DTYPES

Shape = tuple[int, ...]
BF16_BITS = 16
BACKWARD_SHARE = 0.35
"""Part of the bits of `transform` that gradients have. Their errors cancel, and those of activations do not."""
FULL_WIDTH_RATIO = 6
"""Up to this ratio, `transform` sends all channels. Above it, it sends fewer, with the same bits for each."""

# With pretrained weights, `transform` needs a calibration above the first ratio, and cannot exceed the second.
UNCALIBRATED_RATIO = 4
MAX_PRETRAINED_RATIO = 8

FEWEST_EVEN_BITS = 3
"""The lowest `codec.bits`. Half a bit less doubles the divergence from the exact model."""

# A pretrained model's gradients need fewer bits than a new one's: a few tokens and directions have most of their size.
UNCALIBRATED_BACKWARD_SHARE = 0.3
CALIBRATED_BACKWARD_SHARE = 0.17

SHORTEST_CENTERED = 64
"""The shortest sequence that is centered, in tokens. In shorter sequences, the mean and the size of each channel would
take more bits than they save."""


TYPE_BYTES = {
    **dict.fromkeys(("bool", "uint8", "int8", "float8_e4m3fn", "float8_e5m2"), 1),
    **dict.fromkeys(("uint16", "int16", "float16", "bfloat16"), 2),
    **dict.fromkeys(("uint32", "int32", "float32"), 4),
    **dict.fromkeys(("uint64", "int64", "float64"), 8),
}
"""The types that a custom codec may return, by torch's names."""


class Direction(StrEnum):
    """What crosses the boundary between two stages."""

    FORWARD = "forward"
    """Activations."""
    BACKWARD = "backward"
    """Gradients of activations."""


@dataclass(frozen=True)
class ArraySpec:
    """Type and shape of one array of a message."""

    dtype: str
    """numpy name."""
    shape: Shape

    @property
    def nbytes(self) -> int:
        """Bytes of its values."""
        return np.dtype(self.dtype).itemsize * math.prod(self.shape)

    def __str__(self) -> str:
        return f"{self.dtype}{list(self.shape)}"


class Format(ABC):
    """What a codec states about the messages of one direction. Plans and all checks of sizes ask only this."""

    @abstractmethod
    def arrays(self, shape: Shape) -> tuple[ArraySpec, ...]:
        """Return the arrays of a tensor [..., T, D]."""

    @abstractmethod
    def tensor_shape(self, first: Shape) -> Shape:
        """Return the shape of the tensor whose first array has the shape `first`."""

    def bytes_per_token(self, tokens: int, width: int) -> float:
        """Return the bytes of a sequence of this length, for each of its tokens."""
        return sum(array.nbytes for array in self.arrays((tokens, width))) / tokens

    def is_exact(self, dtype: str) -> bool:
        """Whether values of this type keep all their bits."""
        return False

    @property
    def plain_dtype(self) -> str:
        """The type of a message that is just the tensor, which a device can send as it is; else empty."""
        return ""

    @property
    def is_by_token(self) -> bool:
        """Whether each array is [B, T, ...], and has for a token what depends on neither its place nor other tokens."""
        return False

    def sums(self, vocab_size: int) -> int:
        """Return the number of sums from which both sides learn. They travel with each average."""
        return 0

    def learning_flops(self, vocab_size: int) -> float:
        """Return the work of learning from them once."""
        return 0.0

    @property
    def needs_calibration(self) -> bool:
        """Whether the codec learns from the run's data before the first update."""
        return False

    @property
    def basis_channels(self) -> int:
        """The channels that are sent in a basis which keeps learning; 0 without one."""
        return 0

    @property
    def row_channels(self) -> int:
        """The channels that are sent in rows with their own number of bits, token by token; 0 without such rows."""
        return 0

    def code_bits(self, tokens: int) -> float:
        """Return the bits of a sent value in a sequence of this length, without side information."""
        return float(BF16_BITS)

    @property
    def rounds_by_channel(self) -> bool:
        """Whether the bits are shared out among channels, without a rotation."""
        return False


@dataclass(frozen=True)
class DenseFormat(Format):
    """One array with all values."""

    dtype: str
    """A key of `DTYPES`."""

    def arrays(self, shape: Shape) -> tuple[ArraySpec, ...]:
        """Return the arrays of a tensor [..., D]."""
        return (ArraySpec(DTYPES[self.dtype].wire_name, shape),)

    def tensor_shape(self, first: Shape) -> Shape:
        """Return the shape of the tensor whose first array has the shape `first`."""
        return first

    def is_exact(self, dtype: str) -> bool:
        """Whether values of this type keep all their bits."""
        return self.dtype in ("fp32", dtype)

    @property
    def plain_dtype(self) -> str:
        """The dtype of the one array, since the message is just the tensor."""
        return self.dtype

    @property
    def is_by_token(self) -> bool:
        """Always true: each token's values are sent as they are."""
        return True

    def __str__(self) -> str:
        return f"one {DTYPES[self.dtype].wire_name} array"


@dataclass(frozen=True)
class QuantizedFormat(Format):
    """Integer codes, and for each block of neighbouring values a range (the bits of a bfloat16) and an offset."""

    bits: int
    """The bits of a code: 4 or 8. Two codes of 4 bits share a byte."""
    block_size: int
    """Values of a block at most. All blocks of a row have the same size."""

    def blocks(self, width: int) -> int:
        """Return into how many blocks a row of `width` values is divided."""
        fewest = -(-width // self.block_size)
        return next(count for count in range(fewest, width + 1) if width % count == 0)

    def arrays(self, shape: Shape) -> tuple[ArraySpec, ...]:
        """Return the arrays of a tensor [..., D]: codes, ranges and offsets."""
        *rows, width = shape
        blocks = (*rows, self.blocks(width) if width else 0)
        return (
            ArraySpec("uint8", (*rows, width * self.bits // 8)),
            ArraySpec("uint16", blocks),
            ArraySpec("uint8", blocks),
        )

    def tensor_shape(self, first: Shape) -> Shape:
        """Return the shape of the tensor whose first array has the shape `first`."""
        return (*first[:-1], first[-1] * 8 // self.bits)

    def code_bits(self, tokens: int) -> float:
        """Return the bits of a code."""
        return self.bits

    @property
    def is_by_token(self) -> bool:
        """True only with 8 bits. With fewer, the dither of a gradient depends on a token's place."""
        return self.bits == 8

    def __str__(self) -> str:
        return f"int{self.bits} codes with a range and an offset for each block of {self.block_size}"


@dataclass(frozen=True)
class TransformFormat(Format):
    """A matrix of coefficients for each sequence: sizes of its rows, planes, weights of its columns, and a scale.

    A plane has one bit of each value of a row. Each row has a plane at least, and larger rows have more.

    This is the format of `transform` for a model that is trained from scratch. The arrays of one sequence are:

        | sizes [rows] | planes [count, columns / 8] | gains [T], if `has_gains` | weights [columns] | scale [1] |

    The planes get all bytes that the other arrays leave of the budget, `bits`.
    """

    width: int
    """Hidden size."""
    kept: int
    """The first this many channels are sent."""
    bits: float
    """The bits of a message, for each value of the tensor."""
    by_channel: bool
    """Whether a row has one coefficient of all tokens, as for activations, or all coefficients of one token."""
    has_gains: bool = False
    """Whether it has activations although a row is a token, as with `codec.rotate`. Their gains precede the weights."""
    listed: int | None = None
    """Ids below this have a prediction of their own; None for `LISTED`."""

    @property
    def forward(self) -> bool:
        """Whether it has activations."""
        return self.by_channel or self.has_gains

    @property
    def basis_channels(self) -> int:
        """The channels that are sent."""
        return self.kept

    @property
    def rounds_by_channel(self) -> bool:
        """Whether a row has one coefficient of all tokens."""
        return self.by_channel

    def sums(self, vocab_size: int) -> int:
        """Return the number of sums from which prediction and basis learn."""
        return sum(learned_sums(vocab_size, self.kept, self.listed))

    def learning_flops(self, vocab_size: int) -> float:
        """Return the work of learning from them once."""
        return learning_flops(vocab_size, self.kept, self.listed)

    def code_bits(self, tokens: int) -> float:
        """Return the bits of a sent value in a sequence of this length, without the sizes, weights and gains."""
        return 8 * self.arrays((tokens, self.width))[1].nbytes / (tokens * self.kept)

    def arrays(self, shape: Shape) -> tuple[ArraySpec, ...]:
        """Return the arrays of a tensor [..., T, D]. Their size is `bits` for each value, rounded down to a plane."""
        *batch, tokens, _ = shape
        rows, columns = (self.kept, tokens) if self.by_channel else (tokens, self.kept)
        sizes = ArraySpec("uint8", (rows,))
        scale = ArraySpec("uint16", (1,))
        bytes_per_plane = -(-columns // 8)
        gains = [ArraySpec("uint8", (tokens,))] if self.has_gains else []
        others = *gains, ArraySpec("uint8", (columns,)), scale
        plane_bytes = tokens * self.width * self.bits / 8 - sum(array.nbytes for array in (sizes, *others))
        planes = ArraySpec("uint8", (max(rows, int(plane_bytes / max(1, bytes_per_plane))), bytes_per_plane))
        return tuple(ArraySpec(array.dtype, (*batch, *array.shape)) for array in (sizes, planes, *others))

    def tensor_shape(self, first: Shape) -> Shape:
        """Return the shape of the tensor whose first array has the shape `first`, unless it is `by_channel`."""
        return (*first, self.width)

    def __str__(self) -> str:
        return f"sizes, a scale and planes with {self.bits:.3g} bits a value"


@dataclass(frozen=True)
class AllChannelsFormat(Format):
    """`transform` for pretrained weights. Each token has rows of `ROW` coefficients, each row 0 to 7 planes.

    The arrays of one sequence are below. The planes get all bytes that the others leave of the budget, `bits`.

        | sizes [T, rows] | planes [count, ROW / 8] | scale [1] | bytes for each token and each channel, if any |
    """

    width: int
    """Hidden size."""
    bits: float
    """The bits of a message, for each value of the tensor."""
    forward: bool
    """Whether it has activations."""
    calibrated: bool

    @property
    def rows(self) -> int:
        """The number of rows of coefficients that one token has."""
        return -(-self.width // ROW)

    @property
    def needs_calibration(self) -> bool:
        """Whether the codec learns from the run's data before the first update."""
        return self.calibrated

    @property
    def row_channels(self) -> int:
        """All channels."""
        return self.width

    def arrays(self, shape: Shape) -> tuple[ArraySpec, ...]:
        """Return the arrays of a tensor [..., T, D]: sizes of rows, planes, a scale, and bytes of tokens and channels.

        Their size is `bits` for each value, rounded down to a plane.
        """
        *batch, tokens, _ = shape
        # Bytes of side information for each token and each channel. A true flag counts as one more byte.
        of_token = 1 + self.calibrated if self.forward else 0  # its gain, and the weight of its prediction
        of_channel = 0 if self.calibrated or tokens < SHORTEST_CENTERED else 1 + self.forward  # its size, and its mean
        sizes = ArraySpec("uint8", (tokens, self.rows))
        scale = ArraySpec("uint16", (1,))
        figures = ArraySpec("uint8", (of_token * tokens + of_channel * self.width,))
        others = (scale, figures) if figures.nbytes else (scale,)
        plane_bytes = tokens * self.width * self.bits / 8 - sum(array.nbytes for array in (sizes, *others))
        planes = ArraySpec("uint8", (max(1, int(plane_bytes * 8 / ROW)), ROW // 8))
        return tuple(ArraySpec(array.dtype, (*batch, *array.shape)) for array in (sizes, planes, *others))

    def tensor_shape(self, first: Shape) -> Shape:
        """Return the shape of the tensor whose first array has the shape `first`."""
        return (*first[:-1], self.width)

    def __str__(self) -> str:
        return f"sizes, planes and a scale with {self.bits:.3g} bits a value"


@dataclass(frozen=True)
class StatedTensor:
    """One of the tensors that a custom codec returns."""

    dtype: str
    """A key of `TYPE_BYTES`."""
    shape: tuple[Annotated[int, Interval(ge=1, le=1 << 32)], ...]
    """The shape of what it has for one token, or else for one sequence."""
    per_token: bool

    def __post_init__(self) -> None:
        if self.dtype not in TYPE_BYTES:
            raise ValueError(f"{self.dtype!r} is no type.")

    @property
    def nbytes(self) -> int:
        """The bytes of `shape`."""
        return TYPE_BYTES[self.dtype] * math.prod(self.shape)

    def full_shape(self, batch: int, tokens: int) -> Shape:
        """Return the shape that it has for a microbatch."""
        return (batch, tokens, *self.shape) if self.per_token else (batch, *self.shape)


@dataclass(frozen=True)
class StatedMessage:
    """What a custom codec returns in one direction."""

    tensors: tuple[StatedTensor, ...]
    padded_to: Annotated[int, Interval(ge=0, le=1 << 32)] = 0
    """The length to which shorter rows are filled with zeros, if the tensors grow with it in another way; else 0."""


@dataclass(frozen=True)
class CodecDescription:
    """`codec.description`: what the launcher has found out about a custom codec, for processes without torch."""

    forward: StatedMessage | None = None
    backward: StatedMessage | None = None
    rounding: str = ""
    """The built-in codec that sends its sender's output, if it has no `encode`."""

    def __post_init__(self) -> None:
        if self.rounding and self.rounding not in CODECS:
            raise ValueError(f"{self.rounding!r} is no built-in codec.")

    def as_values(self) -> dict[str, Any]:
        """Return plain values, which come back from YAML as they are."""
        values: dict[str, Any] = json.loads(json.dumps(asdict(self)))
        return {key: value for key, value in values.items() if value}


def read_description(values: Mapping[str, Any]) -> CodecDescription:
    """Return the description in a config. Raises ValueError if it is damaged."""
    return _read_description(json.dumps(values, default=str)) if values else CodecDescription()


@lru_cache(maxsize=16)
def _read_description(text: str) -> CodecDescription:
    try:
        return TypeAdapter(CodecDescription).validate_json(text)
    except ValidationError:
        raise ValueError("codec.description is malformed. Leave it out: the launcher sets it.") from None


@dataclass(frozen=True)
class CustomFormat(Format):
    """The bytes of a custom codec's tensors: one array with those of each token, and one with all others.

    The first one has a byte a token at least, since receivers read the length of the rows from its shape.

    For int8 codes [B, T, 64], fp32 scales [B, T, 1] and an fp32 mean [B, 64], they are uint8 [B, T, 68] and [B, 256].
    """

    width: int
    tensors: tuple[StatedTensor, ...]
    padded_to: int = 0
    """See `StatedMessage`."""

    def arrays(self, shape: Shape) -> tuple[ArraySpec, ...]:
        """Return the arrays of a tensor [..., T, D]."""
        *batch, tokens, _ = shape
        of_token = sum(tensor.nbytes for tensor in self.tensors if tensor.per_token)
        of_sequence = sum(tensor.nbytes for tensor in self.tensors if not tensor.per_token)
        first = ArraySpec("uint8", (*batch, tokens, max(1, of_token)))
        return (first, ArraySpec("uint8", (*batch, of_sequence))) if of_sequence else (first,)

    def bytes_per_token(self, tokens: int, width: int) -> float:
        """Return the bytes for each token of a sequence. One that is padded has the length of the run's rows."""
        return super().bytes_per_token(self.padded_to or tokens, width)

    def tensor_shape(self, first: Shape) -> Shape:
        """Return the shape of the tensor whose first array has the shape `first`."""
        return (*first[:-1], self.width)

    def __str__(self) -> str:
        return f"the bytes of {len(self.tensors)} tensors"


def _custom_format(codec: CodecConfig, model: ModelConfig, direction: Direction) -> Format:
    description = read_description(codec.description)
    if description.rounding:
        return message_format(replace(codec, name=description.rounding), model, direction)
    stated = description.forward if direction is Direction.FORWARD else description.backward
    if stated is None:  # it has not been tried yet, so it saves nothing
        stated = StatedMessage((StatedTensor("bfloat16", (model.boundary_width,), per_token=True),))
    return CustomFormat(model.boundary_width, stated.tensors, stated.padded_to)


def _dense_format(codec: CodecConfig, model: ModelConfig, direction: Direction) -> Format:
    return DenseFormat(model.dtype if codec.dtype == "model" else codec.dtype)


def _quantized_format(codec: CodecConfig, model: ModelConfig, direction: Direction) -> Format:
    codes = codec.forward if direction is Direction.FORWARD else codec.backward
    return QuantizedFormat(8 if codes == "int8" else 4, codec.block_size)


def _transform_format(codec: CodecConfig, model: ModelConfig, direction: Direction) -> Format:
    """Return the format of `transform`, and divide its bits between the two directions. There are four cases:

    - A pretrained model with `codec.bits` sends that many in both directions.
    - A pretrained model with `codec.ratio` gives gradients a fixed share, and is calibrated at a high ratio.
    - A new model with `codec.rotate` that sends all channels gives each direction half, with a row for each token.
    - Any other new model gives gradients `BACKWARD_SHARE`, or up to half if they need it for one plane a token.
    """
    forward = direction is Direction.FORWARD
    width = model.boundary_width
    if model.is_pretrained and codec.bits:
        return AllChannelsFormat(width, codec.bits, forward, calibrated=False)
    # The budget for one value in both directions together: dense bf16, divided by the ratio.
    bits = 2 * BF16_BITS / codec.ratio
    if model.is_pretrained:
        calibrated = codec.ratio > UNCALIBRATED_RATIO
        share = CALIBRATED_BACKWARD_SHARE if calibrated else UNCALIBRATED_BACKWARD_SHARE
        return AllChannelsFormat(width, bits * (1 - share if forward else share), forward, calibrated)
    kept = sent_channels(width, codec.ratio)
    if codec.rotate and kept == width:
        # With half of the bits, gradients do without a table.
        listed = codec.predicted_ids if forward else 0
        return TransformFormat(width, kept, bits / 2, by_channel=False, has_gains=forward, listed=listed)
    least = (kept + 8) * 9 / 8 / width  # a plane and a size for each token, and weights for each sequence
    backward = max(BACKWARD_SHARE * bits, min(least, bits / 2))
    listed = codec.predicted_ids if kept == width else None  # an export has the usual table
    return TransformFormat(width, kept, bits - backward if forward else backward, forward, listed=listed)


@dataclass(frozen=True)
class CodecMethod:
    """What a value of `codec.name` stands for, apart from its torch code; `boundary.py` has that."""

    format: Callable[[CodecConfig, ModelConfig, Direction], Format]
    has_ratio: bool = False
    """Whether `codec.ratio` or `codec.bits` decide its bytes."""
    has_code_types: bool = False
    """Whether `codec.forward` and `codec.backward` do."""
    sends_all_values: bool = False
    """Whether it compresses nothing."""
    learns_sums: bool = False
    """Whether its formats can have `sums`."""
    is_priced: bool = True
    """Whether anybody has measured what it costs a model."""


CODECS = {
    "dense": CodecMethod(_dense_format, sends_all_values=True),
    "quantized": CodecMethod(_quantized_format, has_code_types=True),
    "transform": CodecMethod(_transform_format, has_ratio=True, learns_sums=True),
}
"""The built-in codecs, by name."""
CUSTOM = CodecMethod(_custom_format, is_priced=False)


def codec_method(name: str) -> CodecMethod:
    """Return what a codec states about itself. Callers ask that, and never compare names."""
    return CODECS.get(name, CUSTOM)


def may_learn_sums(codec: CodecConfig) -> bool:
    """Whether a boundary with these settings can have `Format.sums`, with some model."""
    if codec.name in CODECS:
        return CODECS[codec.name].learns_sums
    return codec_method(read_description(codec.description).rounding).learns_sums


def message_format(codec: CodecConfig, model: ModelConfig, direction: Direction) -> Format:
    """Return the format of activations or gradients."""
    return codec_method(codec.name).format(codec, model, direction)


def sent_channels(width: int, ratio: float) -> int:
    """Return how many channels `transform` sends of a new model: all up to `FULL_WIDTH_RATIO`, and then fewer.

    The number falls in proportion to the ratio, and is rounded up to a multiple of 8.
    """
    return min(width, 8 * math.ceil(width * FULL_WIDTH_RATIO / ratio / 8))


def boundary_bytes_per_token(
    codec: CodecConfig, model: ModelConfig, direction: Direction, seq_len: int = 1024
) -> float:
    """Return how many bytes of tensors a token of a sequence of `seq_len` tokens sends over a boundary.

    Message headers come on top. The length matters only to `transform`, and little.
    """
    return message_format(codec, model, direction).bytes_per_token(seq_len, model.boundary_width)


def token_dtype(vocab_size: int) -> str:
    """Return the numpy name of the smallest integers that hold all token ids. Unknown vocabularies (0) need int32."""
    if 0 < vocab_size <= 1 << 16:
        return "uint8" if vocab_size <= 1 << 8 else "uint16"
    return "int32"
