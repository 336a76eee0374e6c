"""Frames: how a message and its tensors become bytes.

    prefix   magic "Ts" | lane u8 | striped u8 | header length u32 | payload length u64   16 bytes, big endian
    header   msgpack {kind, body, tensors: [[dtype, [dims]], ...]}
    payload  the raw values of the tensors in order, little endian

Prefix and header contain all sizes, so they are checked before memory is allocated for the payload. The
payload of a striped frame does not follow its header: it travels over the link's parallel streams.

The sender calls `build`, and `FrameParser` the `read_` functions. A *lane* is one of a link's two connections, control
or bulk. A message's *kind* is its entry in the registry, which says its lane and how many tensors it has.
"""

from __future__ import annotations

import struct
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from actors.transport.wire.errors import WireError
from actors.transport.wire.schema import MAX_HEADER, Lane, MessageKind, MessageRegistry, pack, unpack
from actors.transport.wire.values import Array, TensorSpec

PREFIX = struct.Struct(">2sBBIQ")
MAGIC = b"Ts"
DTYPES = {name: np.dtype(name).itemsize for name in ("float32", "float16", "uint16", "int8", "uint8", "int32", "int64")}
"""Allowed dtypes and their bytes per value; uint16 carries the bits of bfloat16."""
_NAMES = {np.dtype(name): name for name in DTYPES}
"""A cache, since numpy computes the name of a dtype anew each time, in Python."""
MAX_DIMS = 8
MAX_CONTROL_PAYLOAD = 1 << 20
MAX_PAYLOAD = 256 << 20
_JOIN = 16 << 10
"""Tensors up to this size are copied behind their header, to save a write."""
MIN_STRIPED = 128 << 10
"""Payloads of this size use a link's streams. For smaller ones, waking a thread costs more than it saves."""
_STRIPED_AT = 3
"""The offset of the `striped` byte in the prefix."""

assert sys.byteorder == "little", "tensors are sent as they are in memory, and the wire format is little endian"


@dataclass(frozen=True)
class Prefix:
    """The checked first 16 bytes of a frame."""

    lane: Lane
    header: int
    """Bytes of the header."""
    payload: int
    """Bytes of all tensors."""
    is_striped: bool = False


@dataclass(frozen=True)
class Frame:
    """A message as buffers to write in order, and their total length."""

    kind: MessageKind
    buffers: tuple[memoryview, ...]
    nbytes: int

    @property
    def is_large(self) -> bool:
        """Whether its payload is worth the streams. Its first buffer then has prefix and header, and nothing else."""
        return self.nbytes - len(self.buffers[0]) >= MIN_STRIPED


def build(
    registry: MessageRegistry, message: object, tensors: Sequence[Array] = (), max_payload: int = MAX_PAYLOAD
) -> Frame:
    """Encode a message without copying large tensors. Raises WireError if a receiver would refuse it."""
    kind = registry.kind_of(message)
    arrays = [np.asarray(tensor, order="C") for tensor in tensors]
    if any(not array.dtype.isnative for array in arrays):
        raise WireError("bad-dtype", f"{kind.kind}: values must be in native byte order")
    specs = [TensorSpec(_NAMES.get(array.dtype) or array.dtype.name, array.shape) for array in arrays]
    plain = registry.to_plain(message)
    plain["tensors"] = [[spec.dtype, list(spec.shape)] for spec in specs]
    header = pack(plain)
    payload = check_specs(kind, specs)
    check_payload(kind.lane, payload, max_payload)
    head = PREFIX.pack(MAGIC, kind.lane.value, 0, len(header), payload) + header
    # reshape(-1) first, because memoryview cannot cast arrays without dimensions
    bodies = [array.reshape(-1).view(np.uint8).data for array in arrays]
    if payload <= _JOIN:
        buffers: tuple[memoryview, ...] = (memoryview(b"".join([head, *bodies])),)
    else:
        buffers = (memoryview(head), *bodies)
    return Frame(kind, buffers, len(head) + payload)


def striped_head(frame: Frame) -> memoryview:
    """Return prefix and header of a large frame, whose other buffers go to the streams."""
    head = bytearray(frame.buffers[0])
    head[_STRIPED_AT] = 1
    return memoryview(head)


def read_prefix(data: bytes | bytearray | memoryview, *, may_be_striped: bool = False) -> Prefix:
    """Parse the first 16 bytes of a frame. Raises WireError."""
    magic, lane, striped, header, payload = PREFIX.unpack(data)
    max_striped = 1 if may_be_striped and payload > 0 else 0
    if magic != MAGIC or striped > max_striped or lane > 1:
        raise WireError("bad-magic", f"{bytes(data[:4]).hex()} is not the start of a frame")
    if header > MAX_HEADER:
        raise WireError("oversized-header", f"a header of {header} bytes, at most {MAX_HEADER}")
    return Prefix(Lane(lane), header, payload, bool(striped))


def read_header(
    registry: MessageRegistry, prefix: Prefix, data: bytes | bytearray | memoryview
) -> tuple[MessageKind, object, tuple[TensorSpec, ...]]:
    """Parse a header, and check it against its prefix and the registered kind. Raises WireError."""
    plain = unpack(data)
    if plain.keys() != {"kind", "body", "tensors"}:
        raise WireError("bad-header", "a header must be a map of kind, body and tensors")
    specs = _read_specs(plain["tensors"])
    kind, message = registry.from_plain(plain)
    if kind.lane is not prefix.lane:
        raise WireError("wrong-lane", f"{kind.kind} arrived over the {prefix.lane.name.lower()} lane")
    if check_specs(kind, specs) != prefix.payload:
        raise WireError("bad-length", f"{kind.kind}: the tensors do not have {prefix.payload} bytes in total")
    return kind, message, specs


def check_payload(lane: Lane, payload: int, max_payload: int) -> None:
    """Raise WireError if a payload is larger than its lane allows."""
    limit = MAX_CONTROL_PAYLOAD if lane is Lane.CONTROL else max_payload
    if payload > limit:
        detail = f"a payload of {payload} bytes over the {lane.name.lower()} lane, at most {limit}"
        raise WireError("oversized-payload", detail)


def check_specs(kind: MessageKind, specs: Sequence[TensorSpec]) -> int:
    """Return the total bytes of the tensors. Raises WireError if their number, types or shapes are not allowed."""
    if not kind.tensors <= len(specs) <= kind.max_tensors:
        allowed = f"{kind.tensors}" if kind.tensors == kind.max_tensors else f"{kind.tensors} to {kind.max_tensors}"
        raise WireError("tensor-count", f"{kind.kind} must have {allowed} tensors, not {len(specs)}")
    total = 0
    for spec in specs:
        if spec.dtype not in DTYPES:
            raise WireError("bad-dtype", f"{kind.kind}: dtype {spec.dtype[:20]!r} is not supported")
        if len(spec.shape) > MAX_DIMS or any(dim < 1 for dim in spec.shape):
            raise WireError("bad-shape", f"{kind.kind}: invalid shape {spec.shape[:MAX_DIMS]}")
        total += spec.nbytes
    return total


def _read_specs(plain: Any) -> tuple[TensorSpec, ...]:
    if type(plain) is not list or len(plain) > 1024:
        raise WireError("bad-header", "tensors must be a short array")
    specs = []
    for item in plain:
        if type(item) is not list or len(item) != 2 or type(item[0]) is not str or type(item[1]) is not list:
            raise WireError("bad-header", "each tensor must be [dtype, shape]")
        if len(item[1]) > MAX_DIMS or any(type(dim) is not int for dim in item[1]):
            raise WireError("bad-shape", "a shape must be a short array of integers")
        specs.append(TensorSpec(item[0], tuple(item[1])))
    return tuple(specs)


def new_payload(nbytes: int) -> Array:
    """Return an array for the payload of a frame. Its memory is in use only where it was written."""
    return np.empty(nbytes, np.uint8)


def split_payload(
    payload: Array, specs: Sequence[TensorSpec], allocate: Callable[[int], Array] = new_payload
) -> tuple[Array, ...]:
    """Return views of the tensors in a received payload; misaligned ones are copied into other arrays."""
    tensors = []
    at = 0
    for spec in specs:
        tensor = payload[at : at + spec.nbytes].view(spec.dtype)
        if not tensor.flags.aligned:
            copy = allocate(spec.nbytes).view(spec.dtype)
            copy[:] = tensor
            tensor = copy
        tensors.append(tensor.reshape(spec.shape))
        at += spec.nbytes
    return tuple(tensors)
