"""How a vector is cut into chunks, and as which array a chunk travels between replicas: exact, or rounded.

With `averaging.bits` below 32, a chunk is *rounded* (quantised), and travels as bytes, its *code*. An extension
supplies that format. The arrays of the finished chunks are the average: its hashes are theirs, and a replica that is
behind fetches them.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import numpy as np
import numpy.typing as npt

from actors.steps.shared.arrays import Chunk, Float32, chunk_size, sum_of_squares
from actors.steps.shared.effects import PartRounding
from actors.steps.shared.setup import StepSetup
from sharding.codecs.gradient_layout import GradientLayout
from sharding.extensions import Hook

if TYPE_CHECKING:  # it needs torch
    from sharding.engine.exported_part import ExportedPart

Bytes = npt.NDArray[np.uint8]

EXACT_BITS = 32
ROUNDED_HOST_S = 14e-9
EXACT_HOST_S = 15e-9
"""The seconds for each value in which a core of 2 GHz sends its part and takes the sums."""


class AverageFormat(ABC):
    """The chunks of a vector and their encoding. All replicas of a round use the same format."""

    length: int
    """Elements of the vector."""
    count: int
    """Number of chunks."""
    rounds: bool
    """Whether chunks travel as codes."""

    @abstractmethod
    def span(self, chunk: int) -> slice:
        """Return the elements of a chunk."""

    @abstractmethod
    def encode(self, chunk: int, values: Float32, key: object) -> Chunk:
        """Return the array for a chunk's values. Rounding errors under different keys are independent."""

    @abstractmethod
    def fits(self, chunk: int, array: Chunk, terms: int = 1) -> bool:
        """Whether an array can be decoded as this chunk, being the sum of at most this many encoded ones."""

    @abstractmethod
    def values(self, chunk: int, array: Chunk) -> Float32:
        """Return the values for an array that fits; read only."""

    @abstractmethod
    def add(self, chunk: int, arrays: Sequence[Chunk]) -> Chunk:
        """Return the array for the sum of two others, without rounding again."""

    def squares(self, values: Float32) -> float:
        """Return the sum of the squares of a chunk's values in float64."""
        return sum_of_squares(values)

    def write_if_finite(self, chunk: int, array: Chunk, out: Float32) -> bool:
        """Decode an array straight into `out` if that saves a copy and is surely finite. Return whether it was."""
        return False

    @property
    def card_bytes(self) -> int:
        """The bytes of the chunks that a GPU should round while it exports its part; 0 leaves all to the host."""
        return 0

    def regular_chunks_in(self, room: Bytes) -> dict[int, Chunk]:
        """Split a buffer of `card_bytes` into the chunks that a GPU rounds: chunk -> its view of the buffer."""
        return {}


class ExactFormat(AverageFormat):
    """Chunks are float32, as in the vector."""

    rounds = False

    def __init__(self, length: int, replicas: int) -> None:
        self.length = length
        self._size = chunk_size(length, replicas)
        self.count = -(-length // self._size)

    def span(self, chunk: int) -> slice:
        """Return the elements of a chunk."""
        return slice(chunk * self._size, min(self.length, (chunk + 1) * self._size))

    def encode(self, chunk: int, values: Float32, key: object) -> Chunk:
        """Return the values."""
        return values

    def fits(self, chunk: int, array: Chunk, terms: int = 1) -> bool:
        """Whether an array has the chunk's dtype and length."""
        return array.dtype == np.float32 and array.shape == (span_length(self.span(chunk)),)

    def values(self, chunk: int, array: Chunk) -> Float32:
        """Return the array."""
        return array

    def add(self, chunk: int, arrays: Sequence[Chunk]) -> Chunk:
        """Return the sum."""
        total: Chunk = np.add(*arrays)
        return total


class ScaledFormat(AverageFormat):
    """Stands in for a rounded format in a simulation: each element is a chunk. See `StepSetup.chunk_scale`."""

    rounds = True

    def __init__(self, length: int, scale: int) -> None:
        self.length = length
        self.count = length
        self.scale = scale

    def span(self, chunk: int) -> slice:
        """Return the element of a chunk."""
        return slice(chunk, chunk + 1)

    def encode(self, chunk: int, values: Float32, key: object) -> Chunk:
        """Return the bytes of the value."""
        return values.copy().view(np.uint8)

    def fits(self, chunk: int, array: Chunk, terms: int = 1) -> bool:
        """Whether an array is the bytes of one value."""
        return array.dtype == np.uint8 and array.shape == (4,)

    def values(self, chunk: int, array: Chunk) -> Float32:
        """Return the value; read only."""
        return array.view(np.float32)

    def add(self, chunk: int, arrays: Sequence[Chunk]) -> Chunk:
        """Return the bytes of the sum."""
        return self.encode(chunk, np.add(*(self.values(chunk, array) for array in arrays)), None)


class Rounding(ABC):
    """What an extension supplies for averages with fewer bits than `EXACT_BITS`."""

    def __init__(self, bits: int) -> None:
        self.bits = bits

    @abstractmethod
    def format_of(self, layout: GradientLayout, replicas: int) -> AverageFormat:
        """Return the format of an average of at least two replicas."""

    @abstractmethod
    def vector_bytes(self, layout: GradientLayout) -> int:
        """Return the bytes of one vector without the codecs' sums, but for 8 bytes a chunk."""

    @abstractmethod
    def largest_chunk_bytes(self, layout: GradientLayout) -> int:
        """Return the bytes that a chunk has at most, with any number of replicas."""

    @abstractmethod
    def pays_to_compile(self, parameters: int) -> bool:
        """Whether a stage of this size should call `compile` before its first average."""

    @abstractmethod
    def compile(self) -> None:
        """Load the compiled loops. That takes seconds, so call it beside the event loop."""

    @abstractmethod
    def rounded_on_card(
        self, part: ExportedPart, layout: GradientLayout, request: PartRounding, room: Bytes | None
    ) -> Bytes | None:
        """Return `GradientExported.rounded`, in `room` if there is one; None if the host has to round the part."""


_ROUNDING: Hook[type[Rounding]] = Hook("actors", "averaging_hooks", "BlockRounding")


def rounding_to(bits: int) -> Rounding:
    """Return what rounds averages to fewer bits than `EXACT_BITS`. Raises MissingExtensionError."""
    return _ROUNDING.require(f"averaging.bits={bits}")(bits)


def average_format(layout: GradientLayout, bits: int, replicas: int) -> AverageFormat:
    """Return the format of an average of this many replicas. A single one sends nothing, so it rounds nothing."""
    if bits == EXACT_BITS or replicas < 2:
        return ExactFormat(layout.length, replicas)
    return rounding_to(bits).format_of(layout, replicas)


def format_of_step(setup: StepSetup, stage: int, step: int, length: int, replicas: int) -> AverageFormat:
    """Return the format of the vector of `length` elements that a stage averages. A calibration's sums are exact."""
    if setup.chunk_scale:
        return ScaledFormat(length, setup.chunk_scale)
    if setup.codec_steps.prepares(step):
        return ExactFormat(length, replicas)
    layout = setup.gradient_layouts[stage] if setup.gradient_layouts else GradientLayout()
    return average_format(layout.of_length(length), setup.averaging.bits, replicas)


def decoded(format_: AverageFormat, chunks: Iterable[Chunk]) -> Float32:
    """Return the vector for all chunks of an average. Raises ValueError if they are of another format."""
    vector = np.empty(format_.length, np.float32)
    for chunk, array in zip(range(format_.count), chunks, strict=True):
        vector[format_.span(chunk)] = format_.values(chunk, array)
    return vector


def without_values(vector: Float32) -> Float32:
    """Return what stands for a vector of which only the codes are kept. It has its length, and takes no memory."""
    return np.broadcast_to(np.float32(np.nan), len(vector))


def rounded_bytes(layout: GradientLayout, bits: int) -> int:
    """Return the bytes of one vector without the codecs' sums, but for 8 bytes a chunk."""
    if bits == EXACT_BITS:
        return 4 * layout.parameters
    return rounding_to(bits).vector_bytes(layout)


def span_length(span: slice) -> int:
    """Return the number of elements in a chunk's span."""
    return int(span.stop - span.start)
