"""What tensor parallelism splits in the layers of a model of transformers. Does not import torch.

`sharding.inspection.sublayers` finds it, and it travels as the text `model.sublayers`. It is no part of
`model.architecture`, which identifies a run's model: how a participant splits its stage concerns no other one.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from sharding.architecture import Count, Size


@dataclass(frozen=True)
class Division:
    """Tensors of one module of which a tensor parallel rank holds the same heads or columns."""

    module: str
    units: Size
    """The number of query heads, or of columns."""
    outputs: tuple[str, ...]
    """The paths of the tensors that are sliced in their first dimension."""
    inputs: tuple[str, ...]
    """The paths of the linear layers' weights that are sliced by their inputs."""
    kv_heads: Count = 0
    """The number of key/value heads; 0 unless it is attention."""
    kv_outputs: tuple[str, ...] = ()
    """The paths of the tensors of which a rank holds the key/value heads that its query heads read."""


@dataclass(frozen=True)
class Sublayer:
    """A module of a layer that tensor parallelism splits, such as its attention."""

    path: str
    divisions: tuple[Division, ...] = ()
    experts: tuple[str, ...] = ()
    """The paths of the modules of fused experts in it. A rank holds some whole experts of each."""
    by_matrix: bool = False
    """Whether its code needs all heads or columns, so that ranks exchange the result of each matrix, and that of the
    experts. Otherwise its output is the sum of what the ranks compute from their slices."""
    takes_dropout: bool = True
    """Whether that sum also has the whole module's masks of dropout."""


Sublayers = tuple[tuple[Sublayer, ...], ...]
"""The sublayers of each kind of layer."""


def sublayers_text(sublayers: Sublayers) -> str:
    """Return the value of `model.sublayers`."""
    text: str = _adapter().dump_json(sublayers, exclude_defaults=True).decode()
    return text


@lru_cache(maxsize=16)
def parse_sublayers(text: str) -> Sublayers:
    """Parse the result of `sublayers_text`. Raises ValueError."""
    try:
        sublayers: Sublayers = _adapter().validate_json(text)
    except ValueError:
        raise ValueError(
            "model.sublayers is written by Tessera when a run starts, and this one is damaged. Leave it out."
        ) from None
    return sublayers


@lru_cache(maxsize=1)
def _adapter() -> Any:
    from pydantic import TypeAdapter  # processes of runs with the built-in decoder do without it

    return TypeAdapter(Sublayers)
