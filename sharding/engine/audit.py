"""Deprecated: counts the parameters that this process constructs once it has imported this module."""

from __future__ import annotations

import warnings

from torch import nn
from torch.nn.modules.module import register_module_parameter_registration_hook

_elements: dict[tuple[int, str], int] = {}


def reset() -> None:
    """Forget the recorded parameters."""
    _elements.clear()


def install() -> None:
    """Do nothing: the import has started the recording."""


def constructed_elements() -> int:
    """Return the number of elements of all recorded parameters, each attribute once."""
    return sum(_elements.values())


def _record(owner: nn.Module, name: str, parameter: nn.Parameter | None) -> None:
    if parameter is not None:
        _elements[id(owner), name] = parameter.numel()


warnings.warn(f"{__name__} is deprecated, and counts only from its import on.", FutureWarning, stacklevel=2)
register_module_parameter_registration_hook(_record)
