"""A custom optimizer's state of one parameter as one fp32 vector, which checkpoints and peers take like any tensor.

The state is tensors and plain values, in lists, tuples and dicts. The vector has the length of a JSON text that
describes them, that text, the values of the tensors, and then zeros. So a vector of zeros is no state at all. What is
not fp32 is stored as two bytes a value, which is exact and always finite. Nothing is pickled.
"""

from __future__ import annotations

import json
import math
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

TEXT_ROOM = 512
"""The values of a vector that are meant for the text."""


def _as_values(tensor: Tensor) -> Tensor:
    flat = tensor.detach().reshape(-1).contiguous()
    if flat.dtype == torch.float32:
        return flat
    octets = flat.view(torch.uint8)
    return pad(octets, (0, len(octets) % 2)).view(torch.int16).float()


def _values_of(count: int, dtype: torch.dtype) -> int:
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
    raise TypeError(f"its state has a {type(state).__name__}, but checkpoints take only tensors and plain values")


def tensor_values(state: Any) -> int:
    """Return how many values of a vector the tensors of a state take. Raises TypeError like `outline`."""
    tensors: list[Tensor] = []
    outline(state, tensors)
    return sum(_values_of(tensor.numel(), tensor.dtype) for tensor in tensors)


def pack(state: Any, length: int) -> Tensor:
    """Return a vector of this length, on the CPU. Raises OverflowError if it is too short, TypeError like `outline`."""
    tensors: list[Tensor] = []
    text = json.dumps(outline(state, tensors), separators=(",", ":")).encode()
    pieces = [torch.tensor([float(len(text))]), torch.frombuffer(bytearray(text), dtype=torch.uint8), *tensors]
    needed = sum(_values_of(piece.numel(), piece.dtype) for piece in pieces)
    if needed > length:
        raise OverflowError(f"its state has grown to {needed:,} values, and there is room for {length:,}")
    vector = torch.zeros(length)
    at = 0
    for values in map(_as_values, pieces):
        vector[at : at + len(values)] = values
        at += len(values)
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
        if kind == "dict":
            return dict(filled(content))
        if kind == "tuple":
            return tuple(filled(content))
        dtype = vars(torch).get(kind)
        if not isinstance(dtype, torch.dtype) or not all(isinstance(size, int) for size in content):
            raise ValueError("a tensor has no type or no shape")
        return take(content, dtype)

    try:
        if not vector[0]:
            return None
        return filled(json.loads(take([int(vector[0])], torch.uint8).numpy().tobytes()))
    except (ValueError, TypeError, RuntimeError, OverflowError) as error:
        raise ValueError(f"the state of the custom optimizer is malformed: {error}") from None
