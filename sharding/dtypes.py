"""The types of parameters and activations that a model can have, with their names in torch and numpy. No torch."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True)
class ModelDtype:
    """One value of `model.dtype`."""

    torch_name: str
    """Name of the type in torch."""
    wire_name: str
    """Name of the numpy type of the same size that carries its bits in messages. numpy has no bfloat16."""


DTYPES: Final = {"fp32": ModelDtype("float32", "float32"), "bf16": ModelDtype("bfloat16", "uint16")}
"""The types, by `model.dtype`."""
