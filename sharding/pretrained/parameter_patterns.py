"""Matches the patterns of `optimizer.groups` with parameters, by any name that a user may know them under."""

from __future__ import annotations

from fnmatch import fnmatchcase

from sharding.config import ModelConfig
from sharding.pretrained.names import ENDS, TOKEN_ROWS, is_adapter
from sharding.pretrained.stage_tensors import stored_place

OF_A_CODEC = "boundaries."


def matches(pattern: str, name: str) -> bool:
    """Whether a pattern of the shell fits a name, or whole parts of it: `layers.1` is not in `layers.12.mlp`."""
    return fnmatchcase(f".{name}.", f"*.{pattern.strip('.')}.*")


def names_of(model: ModelConfig | None, name: str) -> tuple[str, ...]:
    """Return the names of a stage's parameter: those that transformers or peft have for it, and last its own.

    A parameter that the stage holds flat has none, since it must not change; see `sharding.architecture.Role`.
    """
    if model is None or name.startswith(OF_A_CODEC):
        return (name,)
    if name in TOKEN_ROWS:
        table = name.replace("token_rows", "weight")
        return (*(f"{alias.removesuffix('weight')}token_rows" for alias in names_of(model, table)[:-1]), name)
    if model.generic is None and not name.startswith("layers."):
        module, _, kind = name.partition(".")
        return (f"{ENDS[module]}.{kind}", name)
    in_files = stored_place(model, name, ()).name
    if is_adapter(name):
        return (in_files, in_files.removesuffix("weight") + "default.weight", name)
    if model.generic is None:
        return (in_files, name)
    tensor, _ = model.generic.find(name)
    if tensor.terms:
        return ()
    if not name.startswith("layers."):
        return (tensor.path, in_files, name)
    return (f"{model.generic.layers_path}.{name.split('.')[1]}.{tensor.path}", in_files, name)
