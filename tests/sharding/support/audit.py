"""Counts the parameters that a process constructs, whichever module owns them, to show that it holds no other stage."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

_elements: dict[tuple[int, str], int] = {}


@contextlib.contextmanager
def recording() -> Iterator[None]:
    """Count from zero until the block ends."""
    _elements.clear()
    with register_module_parameter_registration_hook(_record):
        yield


def _record(owner: nn.Module, name: str, parameter: nn.Parameter | None) -> None:
    if parameter is not None:
        _elements[id(owner), name] = parameter.numel()


def constructed_elements() -> int:
    """Return the elements of all recorded parameters, each attribute once."""
    return sum(_elements.values())
