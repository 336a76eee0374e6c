"""Hands the tensors of a job to the ranks by shared memory, and takes their results back in the same way.

Each rank reads its rows of the inputs, and writes its rows of the results to their place in one file. So the control
process neither cuts nor joins anything. A rank keeps no view of that memory: an engine stashes its inputs, and the
file serves another message as soon as the job is done.

A context parallel rank may read and write only its tokens of the *activations*. These are the arrays [B, T, ...] with
three dimensions that a message begins with.

A *handover* is this exchange for one job. The order of calls is:

    control process    Handovers.begin -> Handover.for_rank                      Handover.joined -> Handovers.note
    each rank                               RankTensors.read -> RankTensors.write

With two data parallel ranks, the result file is:

    | tensor 0: rank 0's rows, rank 1's rows | padding to 64 bytes | tensor 1: rank 0's rows, rank 1's rows | ...

Tensors that are small, or for which no file can be had, are pickled into the call or the answer instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
import mmap
import os
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from itertools import batched

import numpy as np

from actors.shards.group import Array, JobResult
from actors.shards.shared_tensors import MIN_SHARED, SharedTensors, TensorFile, find_shared, grow

_ALIGNMENT = 64


@dataclass(frozen=True)
class RankPart:
    """What one rank has of a message."""

    rows: range
    tokens: range | None = None
    """Its tokens of the activations; None for all."""
    all_tokens: int = 0

    def tokens_of(self, tensors: Sequence[Array]) -> list[range | None]:
        """Return its tokens of each of a message's tensors."""
        activations = _count_activations(tensors)
        return [self.tokens if number < activations else None for number in range(len(tensors))]

    def of(self, tensors: tuple[Array, ...]) -> tuple[Array, ...]:
        """Return views of its part of the tensors."""
        rows = (tensor[self.rows.start : self.rows.stop] for tensor in tensors)
        return tuple(map(_with_tokens, rows, self.tokens_of(tensors), strict=True))


def _count_activations(tensors: Sequence[Array]) -> int:
    return next((number for number, tensor in enumerate(tensors) if tensor.ndim != 3), len(tensors))


def _with_tokens(rows: Array, tokens: range | None) -> Array:
    return rows if tokens is None else rows[:, tokens.start : tokens.stop]


@dataclass(frozen=True)
class SharedRows:
    """The place of a contiguous array in a shared file. It is sent instead of the array, or of some of its tokens."""

    file: int
    """The index of its file among those that come with the call."""
    offset: int
    dtype: str
    shape: tuple[int, ...]
    tokens: range | None = None

    @property
    def nbytes(self) -> int:
        """The size of the array with all its tokens."""
        return math.prod(self.shape) * np.dtype(self.dtype).itemsize

    def view_of(self, memory: Array) -> Array:
        """Return the array, given the bytes of its file."""
        rows = memory[self.offset : self.offset + self.nbytes].view(self.dtype).reshape(self.shape)
        return _with_tokens(rows, self.tokens)


@dataclass(frozen=True)
class WrittenResult:
    """A rank's answer if its tensors are in the file for the results."""

    result: JobResult
    """The result without tensors."""
    tensors: tuple[SharedRows, ...]


@dataclass(frozen=True)
class RankTensors:
    """What one rank gets in the place of its tensors. Its methods are called in the rank's process."""

    tensors: tuple[Array | SharedRows, ...]
    part: RankPart
    all_rows: int
    files: int
    """The number of descriptors that come with it."""
    has_result_file: bool
    """Whether the last of them takes the results."""

    def read(self, descriptors: Sequence[int]) -> tuple[Array, ...]:
        """Return the inputs, in memory of this process. Raises OSError."""
        return tuple(
            _read(descriptors[tensor.file], tensor) if isinstance(tensor, SharedRows) else tensor
            for tensor in self.tensors
        )

    def write(self, result: JobResult, descriptors: Sequence[int]) -> JobResult | WrittenResult:
        """Write a result's tensors into the result file. Return the result unchanged if that fails or is not worth
        it.
        """
        rows = self.part.rows
        is_whole = len(rows) == self.all_rows
        has_rows = all(tensor.shape[:1] == (len(rows),) for tensor in result.tensors)
        if not (self.has_result_file and (is_whole or has_rows)):
            return result
        # All ranks come to the same layout, since only the number of their rows and tokens differs.
        places = []
        end = 0
        for tensor, tokens in zip(result.tensors, self.part.tokens_of(result.tensors), strict=True):
            shape = tensor.shape if tokens is None else (len(tensor), self.part.all_tokens, *tensor.shape[2:])
            row_bytes = tensor.itemsize * math.prod(shape[1:])
            start = end + -end % _ALIGNMENT  # `end`, rounded up to a multiple of the alignment
            places.append(SharedRows(self.files - 1, start + rows.start * row_bytes, tensor.dtype.str, shape, tokens))
            end = start + (places[-1].nbytes if is_whole else self.all_rows * row_bytes)
        if end < MIN_SHARED:
            return result
        with contextlib.suppress(OSError):  # the disk of a temporary file may be full
            grow(descriptors[-1], end)
            for tensor, place in zip(result.tensors, places, strict=True):
                _write(descriptors[-1], place, tensor)
            return WrittenResult(dataclasses.replace(result, tensors=()), tuple(places))
        return result


def _read(descriptor: int, place: SharedRows) -> Array:
    if place.tokens is None:
        data = np.empty(place.nbytes, np.uint8)
        _fill(data, descriptor, place.offset)
        return data.view(place.dtype).reshape(place.shape)
    rows, all_tokens, width = place.shape
    token_bytes = place.nbytes // (rows * all_tokens)
    data = np.empty((rows, len(place.tokens) * token_bytes), np.uint8)
    for row in range(rows):
        _fill(data[row], descriptor, place.offset + (row * all_tokens + place.tokens.start) * token_bytes)
    return data.view(place.dtype).reshape(rows, len(place.tokens), width)


def _fill(data: Array, descriptor: int, offset: int) -> None:
    done = 0
    while done < len(data):
        count = os.preadv(descriptor, [data[done:].data], offset + done)
        if not count:
            raise OSError("the shared memory ends before its tensor")
        done += count


def _write(descriptor: int, place: SharedRows, tensor: Array) -> None:
    """Copy a tensor to its place in a shared file.

    The file is mapped, because `pwrite` would let only one rank write at a time.
    """
    if not tensor.nbytes:
        return
    lead = place.offset % mmap.ALLOCATIONGRANULARITY
    flags = mmap.MAP_SHARED | getattr(mmap, "MAP_POPULATE", 0)  # saves a page fault for every 4 KiB
    memory = mmap.mmap(descriptor, lead + place.nbytes, flags, offset=place.offset - lead)
    np.copyto(_with_tokens(np.ndarray(place.shape, tensor.dtype, memory, lead), place.tokens), tensor)


def _joined_tokens(parts: Sequence[tuple[Array, ...]]) -> tuple[Array, ...]:
    """Return the tensors of some rows, given those of each rank that has a part of their tokens."""
    count = _count_activations(parts[0])
    activations = [np.concatenate([part[number] for part in parts], 1) for number in range(count)]
    return (*activations, *parts[0][count:])


class Handover:
    """The control process's side of one job. Keep it until all ranks have answered, since it keeps the memory."""

    def __init__(self, memory: SharedTensors, tensors: tuple[Array, ...], result_file: TensorFile | None) -> None:
        self._memory = memory
        self._tensors = tensors
        self._places = [find_shared(tensor) for tensor in tensors]
        self._result_file = result_file

    def for_rank(self, part: RankPart, *, returns: bool) -> tuple[RankTensors, list[int]]:
        """Return what a rank gets, and the descriptors that go with it.

        returns: whether the rank writes results. Of the ranks that have the same part, only one does.
        """
        descriptors = list(dict.fromkeys(place[0] for place in self._places if place is not None))
        parts: list[Array | SharedRows] = []
        for tensor, place, tokens in zip(self._tensors, self._places, part.tokens_of(self._tensors), strict=True):
            rows = tensor[part.rows.start : part.rows.stop]
            if place is None:
                parts.append(_with_tokens(rows, tokens))
            else:
                descriptor, offset = place
                offset += tensor[: part.rows.start].nbytes
                parts.append(SharedRows(descriptors.index(descriptor), offset, rows.dtype.str, rows.shape, tokens))
        result_file = self._result_file if returns else None
        if result_file is not None:
            descriptors.append(result_file.descriptor)
        all_rows = len(self._tensors[0]) if self._tensors else 0
        return RankTensors(tuple(parts), part, all_rows, len(descriptors), result_file is not None), descriptors

    def joined(self, answers: Sequence[JobResult | WrittenResult], per_row: int = 1) -> tuple[Array, ...]:
        """Return the whole tensors, given the answers of the ranks that return some, in the order of their parts.

        per_row: the number of answers that divide the tokens of the same rows.
        """
        written = [answer for answer in answers if isinstance(answer, WrittenResult)]
        memory = self._result_memory() if written else np.empty(0, np.uint8)
        # If all ranks have written their parts, the file already has the whole tensors. Otherwise, concatenate.
        if len(answers) > 1 and len(written) == len(answers):
            all_rows = len(self._tensors[0])
            wholes = (
                dataclasses.replace(place, shape=(all_rows, *place.shape[1:]), tokens=None)
                for place in written[0].tensors
            )
            return tuple(whole.view_of(memory) for whole in wholes)
        parts = [
            tuple(tensor.view_of(memory) if isinstance(tensor, SharedRows) else tensor for tensor in answer.tensors)
            for answer in answers
        ]
        if per_row > 1:
            parts = [_joined_tokens(of_rows) for of_rows in batched(parts, per_row, strict=True)]
        return parts[0] if len(parts) == 1 else tuple(map(np.concatenate, zip(*parts, strict=True)))

    def _result_memory(self) -> Array:
        """Map the file with the job's result, and return it as an array.

        Until now the file could not be used again: after a failure, a rank may still be writing into it.
        """
        file = self._result_file
        assert file is not None
        file.map()
        return self._memory.array_of(file, len(file.memory))


class Handovers:
    """Begins the handovers of one group of shards, and learns how large the results of each kind of job are."""

    def __init__(self) -> None:
        self.memory = SharedTensors()
        self._result_bytes: dict[Hashable, int] = {}

    async def begin(self, kind: Hashable, tensors: tuple[Array, ...]) -> Handover:
        """Return the handover of a job. A large tensor that no link has put into shared memory is copied there."""
        shared = tuple([await self._shared(tensor) for tensor in tensors])
        expected = self._result_bytes.get(kind, MIN_SHARED)  # a rank enlarges a file that is too small
        result_file = self.memory.take(expected) if tensors and expected >= MIN_SHARED else None
        return Handover(self.memory, shared, result_file)

    def note(self, kind: Hashable, results: tuple[Array, ...]) -> None:
        """Remember the size of a job's results, to size the result file of the next job of its kind."""
        self._result_bytes[kind] = sum(tensor.nbytes for tensor in results)

    async def _shared(self, tensor: Array) -> Array:
        if tensor.nbytes < MIN_SHARED or find_shared(tensor) is not None:
            return tensor
        if (file := self.memory.take(tensor.nbytes)) is None:
            return tensor
        copy = self.memory.array_of(file, tensor.nbytes).view(tensor.dtype).reshape(tensor.shape)
        await asyncio.to_thread(np.copyto, copy, tensor)
        return copy
