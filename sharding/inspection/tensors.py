"""Lists the tensors of a model's layers, with the names that they have in its files.

transformers renames and merges tensors while it loads a model, for example the matrices of all experts into one. A
stage reads its own tensors from the files, so `description.py` records for each where it comes from.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Any

from torch import Tensor, nn

from sharding.architecture import EXPERT, LAYER, Role, TensorSpec
from sharding.generic.experts import MATRICES, is_fused, is_transposed
from sharding.model.routers import routers
from sharding.pretrained.transformers_version import UnfitModelError

READ_BY_KERNELS = ("out_proj", "x_proj", "dt_proj")
"""Mamba's kernels read the weights of these linear layers without calling them, so an adapter would have no effect."""


def saved_tensors(model: Any, tensors: dict[str, Tensor] | None = None) -> dict[str, Tensor]:
    """Return a model's tensors, or others with their names, as `save_pretrained` would write them."""
    from transformers.core_model_loading import revert_weight_conversion

    return dict(revert_weight_conversion(model, tensors or model.state_dict()))


class FileNames:
    """Finds the tensors of a model's files from which `from_pretrained` makes each of its own.

    Args:
        model: on any device.
        names: those of all tensors in its files.
    """

    def __init__(self, model: Any, names: Collection[str]) -> None:
        from transformers import conversion_mapping
        from transformers import core_model_loading as loading

        rules = conversion_mapping.get_model_conversion_mapping(model)
        own = model.state_dict()
        renamings = [rule for rule in rules if isinstance(rule, loading.WeightRenaming)]
        converters = [rule for rule in rules if isinstance(rule, loading.WeightConverter)]
        self._converters = {pattern: rule for rule in converters for pattern in rule.source_patterns}
        self._sources: dict[str, dict[str | None, list[str]]] = defaultdict(lambda: defaultdict(list))
        for name in sorted(names, key=loading.dot_natural_key):
            target, pattern = loading.rename_source_key(name, renamings, converters, model.base_model_prefix, own)
            target, pattern = (name, None) if target not in own and name in own else (target, pattern)
            self._sources[target][pattern].append(name)

    def __contains__(self, name: str) -> bool:
        return name in self._sources

    def parts(self, name: str, *, of_experts: bool = False) -> list[list[str]]:
        """Return the parts whose rows make up a tensor. Each is one name, or one for each expert."""
        if name not in self:
            raise UnfitModelError(f"its files have no tensor {name}, which its config.json calls for")
        sources = self._sources[name]
        if None in sources:
            return [sources[None][:1]]
        converter = self._converters[next(iter(sources))]
        steps = [(type(operation).__name__, getattr(operation, "dim", None)) for operation in converter.operations]
        known = [("MergeModulelist", 0), ("Concatenate", 1)] if of_experts else [("Concatenate", 0)]
        if steps != known[: len(steps)] or len(sources) != len(converter.source_patterns):
            raise UnfitModelError(f"its files have {name} in a form that Tessera does not read ({steps[-1][0]})")
        return [sources[pattern] for pattern in converter.source_patterns]


def layer_tensors(layer: nn.Module, path: str, number: int, files: FileNames) -> Iterator[TensorSpec]:
    """Yield the tensors of layer `number` of the list with this path. Raises UnfitModelError."""
    of_routers = tuple(f"{path}." for path in routers(layer))
    buffers = dict(layer.named_buffers())
    for name, value in layer.state_dict().items():
        place, _, attribute = name.rpartition(".")
        module = layer.get_submodule(place)
        shape = tuple(value.shape)
        of_experts = is_fused(module) and attribute in MATRICES
        parts = files.parts(f"{path}.{number}.{name}", of_experts=of_experts)
        # A placeholder replaces the layer's number, so that equal layers get equal descriptions.
        parts = [[re.sub(rf"(?<![^.]){number}(?=\.)", LAYER, stored, count=1) for stored in part] for part in parts]
        plain = TensorSpec(name, shape, parts[0][0], is_integer=not value.is_floating_point())
        if of_experts:
            yield from _expert_tensors(plain, parts, transposed=is_transposed(module))
        elif len(parts) > 1:
            rows = (shape[0] // len(parts), *shape[1:])
            yield from (TensorSpec(name, rows, names[0], Role.PART, part=part) for part, names in enumerate(parts))
        elif name in buffers or name.startswith(of_routers):
            yield replace(plain, role=Role.BUFFER if name in buffers else Role.ROUTER)
        elif attribute == "weight" and _is_linear(layer, place):
            transposed = not isinstance(module, nn.Linear)
            yield replace(plain, role=Role.LINEAR, shape=shape[::-1] if transposed else shape, transposed=transposed)
        else:
            yield plain


def _expert_tensors(fused: TensorSpec, parts: list[list[str]], *, transposed: bool) -> Iterator[TensorSpec]:
    experts, *matrix = fused.shape
    outputs, inputs = reversed(matrix) if transposed else matrix
    for part, names in enumerate(parts):
        stored = f".{EXPERT}.".join(names[0].rsplit(".0.", 1))
        if EXPERT in stored and names != [stored.replace(EXPERT, str(expert)) for expert in range(experts)]:
            raise UnfitModelError(f"its files do not have {stored} for each of its {experts} experts")
        yield TensorSpec(fused.path, (outputs // len(parts), inputs), stored, Role.EXPERTS, transposed, experts, part)


def _is_linear(layer: nn.Module, path: str) -> bool:
    parent, _, own = path.rpartition(".")
    if own in READ_BY_KERNELS and hasattr(layer.get_submodule(parent), "ssm_state_size"):
        return False
    return type(layer.get_submodule(path)).__name__ in ("Linear", "Conv1D", "FalconLinear")
