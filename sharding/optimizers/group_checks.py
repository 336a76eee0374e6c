"""Refuses an entry of `optimizer.groups` that would have no effect on a model."""

from __future__ import annotations

import difflib
import re
from collections.abc import Collection
from dataclasses import replace

from torch import nn

from sharding.config import ModelConfig, OptimizerConfig
from sharding.model.stage import build_stage
from sharding.plan.partition import whole_stage
from sharding.pretrained.parameter_patterns import matches, names_of

SETTINGS = ("lr_ratio", "weight_decay")
USUAL_VOCABULARY = 4096
"""The vocabulary size that stands in until the tokenizer is known."""


def meta_parameters(model: ModelConfig) -> dict[str, nn.Parameter]:
    """Return the parameters of the whole model by name, without values."""
    sized = replace(model, vocab_size=model.vocab_size or USUAL_VOCABULARY)
    return dict(build_stage(sized, whole_stage(sized), 0, "meta").named_parameters())


def check_groups(optimizer: OptimizerConfig, model: ModelConfig) -> None:
    """Raise ValueError for a pattern that matches no trained parameter, or only those of later entries."""
    parameters = meta_parameters(model)
    names = {name: names_of(model, name) for name in parameters}
    trained = {name: aliases for name, aliases in names.items() if aliases and parameters[name].requires_grad}
    overridden: set[tuple[str, str]] = set()
    # Later entries override earlier ones, so go backwards and collect the (parameter, setting) pairs that they set.
    for number, group in reversed(list(enumerate(optimizer.groups))):
        entry = f"optimizer.groups[{number}].match={group.match}"
        matched = [name for name, aliases in trained.items() if any(matches(group.match, alias) for alias in aliases)]
        if not matched and any(matches(group.match, alias) for aliases in names.values() for alias in aliases):
            raise ValueError(f"{entry} matches only frozen parameters. {_advice(group.match, trained.values())}")
        if not matched:
            raise ValueError(f"{entry} matches no parameter. {_advice(group.match, trained.values())}")
        assigned = {(name, setting) for name in matched for setting in SETTINGS if getattr(group, setting) is not None}
        if assigned <= overridden:
            raise ValueError(f"{entry} has no effect, since later entries override it. Put it after them.")
        overridden |= assigned


def _advice(pattern: str, names: Collection[tuple[str, ...]]) -> str:
    """Return a sentence with a similar pattern that matches, or else with some names."""
    usual = [known[0] for known in names]
    layers = {int(match[1]) for known in names if (match := re.match(r"layers\.(\d+)", known[-1]))}
    if layers and (asked := re.search(r"(?:layers?|h|blocks?)\.(\d+)", pattern)) and int(asked[1]) > max(layers):
        return f"The layers are 0 to {max(layers)}."
    bare = pattern.replace("\\", "").strip("^$*.")
    if "*" not in bare and any(matches(f"*{bare}*", name) for name in usual):
        return f"Did you mean *{bare}*?"
    length = bare.count(".") + 1
    split = [name.split(".") for name in usual]
    spans = {".".join(parts[first : first + length]) for parts in split for first in range(len(parts))}
    if meant := difflib.get_close_matches(bare, sorted(spans), n=1, cutoff=0.6):
        return f"Did you mean {meant[0]}?"
    return f"The names are like {', '.join(dict.fromkeys((usual[0], usual[len(usual) // 2], usual[-1])))}."
