"""Tries a config's custom optimizers before a run begins, and describes them for the processes without torch."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from sharding.config import AveragingConfig, ModelConfig, OptimizerConfig
from sharding.custom_optimizer.equal_bits import InexactError
from sharding.custom_optimizer.optimizer import CustomOptimizer, made_up, step_with_made_up_gradients
from sharding.custom_optimizer.restore_trial import SAMPLES, TRIED_STEPS, unfit_state, with_saved_attributes
from sharding.optimizers.group_checks import meta_parameters
from sharding.optimizers.modes import evaluation_mode, has_modes
from sharding.optimizers.optimizer_state import OptimizerState
from sharding.optimizers.packed_state import TEXT_ROOM, pack, tensor_values
from sharding.parts import PartError, find_part, is_custom
from sharding.plan.optimizer_traits import UNSAVED_STATE, Run

JOINS_AFTER = 5
"""The steps after which `eval()` is tried."""


def described(run: Run, *, may_continue: bool = False) -> tuple[OptimizerConfig, AveragingConfig]:
    """Return these two sections with the hash and the description of each custom optimizer. Raises PartError.

    may_continue: whether the run may have begun already. With local steps, it is then not refused for a state that
        cannot be saved: it has trained so.
    """
    optimizer = run.optimizer
    averaging = run.averaging
    if is_custom("optimizer", optimizer.name):
        part = find_part("optimizer", optimizer.name, optimizer.source_hash or None)
        optimizer = replace(optimizer, source_hash=part.source_hash, description={})
        description = _description(
            CustomOptimizer.inner(optimizer),
            run.model,
            is_shared=not averaging.has_local_steps,
            may_lose_state=may_continue and averaging.has_local_steps,
        )
        optimizer = replace(optimizer, description=description)
    if is_custom("outer_optimizer", averaging.outer_optimizer):
        part = find_part("outer_optimizer", averaging.outer_optimizer, averaging.outer_hash or None)
        averaging = replace(averaging, outer_hash=part.source_hash, outer_description={})
        outer = CustomOptimizer.outer(averaging, optimizer.tables)
        averaging = replace(averaging, outer_description=_description(outer, run.model))
    return optimizer, averaging


def unrestored_sentence(custom: CustomOptimizer) -> str:
    """Return what a user is told of an optimizer whose state cannot be saved."""
    unfit = unfit_state(custom)
    cause = f"{', '.join(unfit)} cannot be saved" if unfit else "it changes something that is not saved"
    return (
        f"The {custom} takes other steps once it is restored, because {cause}. Keep what belongs to a weight in "
        "`self.state[weight]`, as tensors and plain values, and a count in an attribute or in the group."
    )


def _description(
    custom: CustomOptimizer, model: ModelConfig, *, is_shared: bool = True, may_lose_state: bool = False
) -> dict[str, Any]:
    """`is_shared`: whether all replicas take the same steps with it."""
    shapes = {name: parameter.shape for name, parameter in meta_parameters(model).items() if parameter.requires_grad}
    in_blocks = {name: shape for name, shape in shapes.items() if name.startswith("layers.")}
    others = {name: shape for name, shape in shapes.items() if name not in in_blocks}
    try:
        layout = _state_layout(custom)
        operation = _inexact_operation(custom)
        description: dict[str, Any] = {"state_layout": layout, "inexact_operation": operation}
        restored = with_saved_attributes(custom, equal_bits=is_shared and not operation)
        if restored is not None:
            custom = restored
        elif may_lose_state or (is_shared and operation):  # the latter is refused for its operation
            description["inexact_operation"] = operation or UNSAVED_STATE
        else:
            raise PartError(unrestored_sentence(custom))
        description["hidden_state"] = _state_ratio(custom, in_blocks)
        description["other_state"] = _state_ratio(custom, others)
        if custom.saved_attributes is not None:
            description["saved_attributes"] = list(custom.saved_attributes)
        if is_shared and custom.kind == "optimizer" and _evaluates_each_parameter(custom):
            description["has_modes"] = True
        return description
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
    return ""


def _evaluates_each_parameter(custom: CustomOptimizer) -> bool:
    """Whether it has modes, and a parameter's saved state is enough for what `eval()` makes of that parameter."""
    generator = torch.Generator().manual_seed(0)
    parameters = {name: nn.Parameter(made_up(shape, generator)) for name, shape in SAMPLES.items()}
    optimizer = custom.build(parameters.items())
    if not has_modes(optimizer):
        return False
    reader = OptimizerState(optimizer, parameters, custom.choice(equal_bits=True))
    step_with_made_up_gradients(optimizer, parameters, JOINS_AFTER, generator)
    states = reader.read()
    try:
        alone = {name: custom.evaluation_weights(name, parameters[name].data, states[name]) for name in SAMPLES}
    except Exception:  # whatever the user's code raises for what it lacks
        return False
    with evaluation_mode(optimizer):
        return all(torch.allclose(alone[name], parameters[name], rtol=1e-5, atol=1e-8) for name in SAMPLES)


def _state_ratio(custom: CustomOptimizer, shapes: Mapping[str, torch.Size]) -> float:
    """Return the values of the state for each value of these parameters."""
    state = sum(custom.state_size(name, shape) for name, shape in shapes.items())
    return round(state / max(1, sum(map(math.prod, shapes.values()))), 3)
