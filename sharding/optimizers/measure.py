"""Tries a config's custom optimizers before a run begins, and describes them for the processes without torch."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from sharding.config import AveragingConfig, ModelConfig, OptimizerConfig
from sharding.model.stage import build_stage
from sharding.optimizers.custom import CustomOptimizer
from sharding.optimizers.equal_bits import InexactError
from sharding.optimizers.packed_state import TEXT_ROOM, pack, tensor_values
from sharding.optimizers.whole_updates import WholeUpdates
from sharding.parts import PartError, find_part, is_custom
from sharding.plan.optimizer_traits import UNSAVED_STATE, Run
from sharding.plan.partition import whole_stage

SAMPLES = {"embedding.weight": (11, 6), "layers.0.matrix.weight": (10, 6), "layers.0.norm.weight": (6,)}
"""A small parameter of each kind."""
TRIED_STEPS = 33
"""Enough to meet what an optimizer does only every few steps."""
JOINS_AFTER = 5
USUAL_VOCABULARY = 4096
"""Stands in until the tokenizer is known."""


def described(run: Run) -> tuple[OptimizerConfig, AveragingConfig]:
    """Return these two sections with the hash and the description of each custom optimizer. Raises PartError."""
    optimizer = run.optimizer
    averaging = run.averaging
    if is_custom("optimizer", optimizer.name):
        part = find_part("optimizer", optimizer.name, optimizer.source_hash or None)
        optimizer = replace(optimizer, source_hash=part.source_hash, description={})
        optimizer = replace(optimizer, description=_description(CustomOptimizer.inner(optimizer), run.model))
    if is_custom("outer_optimizer", averaging.outer_optimizer):
        part = find_part("outer_optimizer", averaging.outer_optimizer, averaging.outer_hash or None)
        averaging = replace(averaging, outer_hash=part.source_hash, outer_description={})
        averaging = replace(averaging, outer_description=_description(CustomOptimizer.outer(averaging), run.model))
    return optimizer, averaging


def _description(custom: CustomOptimizer, model: ModelConfig) -> dict[str, Any]:
    sized = replace(model, vocab_size=model.vocab_size or USUAL_VOCABULARY)
    stage = build_stage(sized, whole_stage(sized), 0, "meta")
    shapes = {name: parameter.shape for name, parameter in stage.named_parameters() if parameter.requires_grad}
    in_blocks = {name: shape for name, shape in shapes.items() if name.startswith("layers.")}
    try:
        return {
            "state_layout": _state_layout(custom),
            "inexact_operation": _inexact_operation(custom),
            "hidden_state": _state_ratio(custom, in_blocks),
            "other_state": _state_ratio(custom, {name: shapes[name] for name in shapes if name not in in_blocks}),
        }
    except PartError:
        raise
    except Exception as error:  # whatever the user's code raises
        raise PartError(f"The {custom} fails on made-up gradients: {type(error).__name__}: {error}") from error


def _state_layout(custom: CustomOptimizer) -> str:
    """Return a digest of what the state consists of. Raises PartError if the steps or the state are of no use."""
    parameters, optimizer = custom.try_steps(SAMPLES, TRIED_STEPS)
    keys = []
    for name, parameter in parameters.items():
        if not parameter.isfinite().all():
            raise PartError(f"The {custom} makes weights that are not finite within {TRIED_STEPS} made-up steps.")
        state = dict(optimizer.state.get(parameter, {}))
        try:
            pack(state, TEXT_ROOM + custom.state_size(name, parameter.shape))
        except TypeError as error:
            raise PartError(f"The {custom} cannot be saved: {error}.") from None
        except OverflowError as error:
            raise PartError(f"The {custom} cannot be saved: {error}. Give it a method `state_size`.") from None
        if tensor_values(state) > custom.state_size(name, parameter.shape):
            raise PartError(
                f"The {custom} keeps {tensor_values(state)} values for a parameter of shape {list(parameter.shape)} "
                f"after {TRIED_STEPS} steps, not {custom.state_size(name, parameter.shape)}. Let its method "
                "`state_size(shape, group)` return the most that it ever keeps."
            )
        keys.append(sorted(map(str, state)))
    return hashlib.sha256(repr((custom.name, keys)).encode()).hexdigest()[:8]


def _inexact_operation(custom: CustomOptimizer) -> str:
    """Return what keeps the optimizer's steps from having equal bits on all machines; empty if nothing does."""
    try:
        first, _ = custom.try_steps(SAMPLES, TRIED_STEPS, equal_bits=True)
        second, _ = custom.try_steps(SAMPLES, TRIED_STEPS, equal_bits=True)
    except InexactError as error:
        return error.operation
    if not all(torch.equal(first[name], second[name]) for name in SAMPLES):
        return "random"
    return "" if _continues_from_its_state(custom) else UNSAVED_STATE


def _continues_from_its_state(custom: CustomOptimizer) -> bool:
    """Whether a replica that joins with the saved state takes the same steps as the one that has provided it."""
    generator = torch.Generator().manual_seed(0)

    def drawn() -> dict[str, Tensor]:
        return {name: 0.02 * torch.randn(shape, generator=generator) for name, shape in SAMPLES.items()}

    def stepped(
        updates: WholeUpdates, weights: Mapping[str, Tensor], gradients: Mapping[str, Tensor]
    ) -> dict[str, Tensor]:
        updates.step(lambda name: weights[name].clone(), lambda name: gradients[name].clone(), custom.lr)
        return {name: updates.updated(name) for name in SAMPLES}

    provider = WholeUpdates(custom, SAMPLES, equal_bits=True)
    joiner = WholeUpdates(custom, SAMPLES, equal_bits=True)
    weights = drawn()
    for _ in range(JOINS_AFTER):
        weights = stepped(provider, weights, drawn())
    for name in SAMPLES:
        joiner.load(name, provider.state(name))
    for _ in range(JOINS_AFTER):
        gradients = drawn()
        joined = stepped(joiner, weights, gradients)
        weights = stepped(provider, weights, gradients)
        if not all(torch.equal(joined[name], weights[name]) for name in SAMPLES):
            return False
    return True


def _state_ratio(custom: CustomOptimizer, shapes: Mapping[str, torch.Size]) -> float:
    """Return the values of the state for each value of these parameters."""
    state = sum(custom.state_size(name, shape) for name, shape in shapes.items())
    return round(state / max(1, sum(map(math.prod, shapes.values()))), 3)
