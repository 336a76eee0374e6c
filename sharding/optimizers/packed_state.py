"""A custom optimizer's state of one parameter as one fp32 vector, which checkpoints and peers take like any tensor.

The state is tensors and plain values, in lists, tuples, dicts, sets and deques, and generators of random numbers. Its
*outline* is a JSON text in which each tensor is replaced by its dtype and shape. For `{"step": 3, "m": torch.ones(2)}`,
the vector is:

    | bytes of the outline | {"dict":[["step",3],["m",{"float32":[2]}]]} | 1.0 1.0 | zeros |

So a vector of zeros is no state at all. The outline, and any tensor that is not fp32, is stored as two bytes in each
value, which is exact and always finite. Nothing is pickled.
"""

from __future__ import annotations

import json
import math
import random
from collections import deque
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

TEXT_ROOM = 512
"""The values of a vector that are meant for the text."""


def _as_values(tensor: Tensor) -> Tensor:
    """Return a tensor as flat fp32 values. Any other dtype is stored as two bytes in each value."""
    flat = tensor.detach().reshape(-1).contiguous()
    if flat.dtype == torch.float32:
        return flat
    octets = flat.view(torch.uint8)
    return pad(octets, (0, len(octets) % 2)).view(torch.int16).float()


def _values_of(count: int, dtype: torch.dtype) -> int:
    """Return how many fp32 values `count` elements of a dtype take."""
    return count if dtype == torch.float32 else -(-count * dtype.itemsize // 2)


def _from_values(values: Tensor, count: int, dtype: torch.dtype) -> Tensor:
    if dtype == torch.float32:
        return values.clone()
    return values.to(torch.int16).view(torch.uint8)[: count * dtype.itemsize].view(dtype)


def outline(state: Any, tensors: list[Tensor]) -> Any:
    """Return a state as JSON values, and append its tensors to a list. Raises TypeError for other objects."""
    match state:
        case Tensor():
            tensors.append(state)
            return {str(state.dtype).removeprefix("torch."): list(state.shape)}
        case np.generic():
            return state.item()
        case None | bool() | int() | float() | str():
            return state
        case list():
            return [outline(item, tensors) for item in state]
        case tuple():
            return {"tuple": outline(list(state), tensors)}
        case dict():
            return {"dict": [outline([key, value], tensors) for key, value in state.items()]}
        case set() | frozenset() if not any(isinstance(item, Tensor) for item in state):
            items = sorted(state, key=repr)  # the order of a set differs between processes
            return {"set" if isinstance(state, set) else "frozenset": outline(items, tensors)}
        case deque():
            return {"deque": outline([list(state), state.maxlen], tensors)}
        case np.ndarray() if state.dtype.kind in "biuf":
            return {"array": outline(torch.from_numpy(state.copy()), tensors)}
        case torch.Generator():
            return {"torch_generator": outline([state.device.type, state.get_state()], tensors)}
        case np.random.Generator() if isinstance(state.bit_generator, np.random.PCG64):
            return {"numpy_generator": outline(state.bit_generator.state, tensors)}
        case random.Random() if type(state) is random.Random:
            version, words, spare = state.getstate()
            return {"python_generator": outline([version, torch.tensor(words), spare], tensors)}
    raise TypeError(f"its state has a {type(state).__name__}, but checkpoints take only tensors and plain values")


def _torch_generator(saved: list[Any]) -> torch.Generator:
    device, state = saved
    return torch.Generator(device).set_state(state)


def _numpy_generator(saved: Any) -> np.random.Generator:
    bits = np.random.PCG64()
    bits.state = saved
    return np.random.Generator(bits)


def _python_generator(saved: list[Any]) -> random.Random:
    version, words, spare = saved
    generator = random.Random()
    generator.setstate((version, tuple(words.tolist()), spare))
    return generator


_MAKERS: dict[str, Callable[[Any], Any]] = {
    "dict": dict,
    "tuple": tuple,
    "set": set,
    "frozenset": frozenset,
    "deque": lambda saved: deque(*saved),
    "array": lambda saved: saved.numpy(),
    "torch_generator": _torch_generator,
    "numpy_generator": _numpy_generator,
    "python_generator": _python_generator,
}
"""What makes each kind of object in an outline from its content."""


def tensor_values(state: Any) -> int:
    """Return how many values of a vector the tensors of a state take. Raises TypeError like `outline`."""
    tensors: list[Tensor] = []
    outline(state, tensors)
    return sum(_values_of(tensor.numel(), tensor.dtype) for tensor in tensors)


def pack(state: Any, length: int | None = None) -> Tensor:
    """Return a vector on the CPU, of this length or else of the least.

    Raises OverflowError if it is too short, and TypeError like `outline`.
    """
    tensors: list[Tensor] = []
    text = json.dumps(outline(state, tensors), separators=(",", ":")).encode()
    if len(text) >= 1 << 24:  # the length is stored as one fp32 value
        raise OverflowError("its state has more plain values than a vector can count")
    pieces = [torch.tensor([float(len(text))]), torch.frombuffer(bytearray(text), dtype=torch.uint8), *tensors]
    needed = sum(_values_of(piece.numel(), piece.dtype) for piece in pieces)
    if length is None:
        length = needed
    if needed > length:
        raise OverflowError(f"its state has grown to {needed:,} values, and there is room for {length:,}")
    vector = torch.zeros(length)
    offset = 0
    for values in map(_as_values, pieces):
        vector[offset : offset + len(values)] = values
        offset += len(values)
    return vector


def unpack(vector: Tensor) -> Any:
    """Return the state in a vector, with tensors of its own; None for zeros. Raises ValueError if it is malformed."""
    at = 1

    def take(shape: list[int], dtype: torch.dtype) -> Tensor:
        nonlocal at
        count = math.prod(shape)
        end = at + _values_of(count, dtype)
        if not at <= end <= len(vector):
            raise ValueError("a tensor lies beyond its end")
        values = _from_values(vector[at:end], count, dtype)
        at = end
        return values.view(shape)

    def filled(item: Any) -> Any:
        if isinstance(item, list):
            return [filled(inner) for inner in item]
        if not isinstance(item, dict):
            return item
        ((kind, content),) = item.items()
        if kind in _MAKERS:
            return _MAKERS[kind](filled(content))
        dtype = vars(torch).get(kind)
        if not isinstance(dtype, torch.dtype) or not all(isinstance(size, int) for size in content):
            raise ValueError("a tensor has no type or no shape")
        return take(content, dtype)

    try:
        if not vector[0]:
            return None
        return filled(json.loads(take([int(vector[0])], torch.uint8).numpy().tobytes()))
    except (ValueError, TypeError, RuntimeError, OverflowError, AttributeError, LookupError) as error:
        raise ValueError(f"the state of the custom optimizer is malformed: {error}") from None
