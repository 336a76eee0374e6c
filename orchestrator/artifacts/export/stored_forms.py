"""Gives parameters, and the config, the form that the files of a pretrained model have."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from orchestrator.artifacts.export.safetensors_files import Floats, Weight
from sharding.architecture import EXACT_TERMS, Stored
from sharding.config import ModelConfig


def as_stored(parameters: Sequence[Weight], place: Stored) -> Weight:
    """Return the tensor of the files for one parameter, or for those of all experts. One is in memory at a time."""
    if not (place.terms or place.transposed or place.expert is not None):
        return parameters[0]

    def pieces() -> Iterator[Floats]:
        for one in parameters:
            values = np.concatenate([*one.pieces()])
            if place.terms > 1:
                values = values.reshape(place.terms, -1).sum(0)
            yield values.T if place.transposed else values

    return Weight(place.name, place.shape, "float32", pieces)


def buffer_types(model: ModelConfig, places: Mapping[str, Stored], original: Mapping[str, Weight]) -> dict[str, str]:
    """Return the types of the tensors that are no weights, by name. Rounding them would choose other experts."""
    if not model.generic:
        return {}
    found = {name: one.dtype for name, one in original.items() if one.dtype == "int64"}
    for name, place in places.items():
        if place.terms == EXACT_TERMS:
            exact = "int64" if model.generic.find(name)[0].is_integer else "float32"
            found[place.name] = original[place.name].dtype if place.name in original else exact
    return found
