"""Tries whether a custom optimizer goes on as before once it is restored, and finds what has to be saved for that."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace

import torch
from torch import Tensor, nn

from sharding.custom_optimizer.optimizer import CustomOptimizer, made_up, step_with_made_up_gradients
from sharding.custom_optimizer.whole_updates import WholeUpdates
from sharding.optimizers.optimizer_state import Entry, OptimizerState, can_save, room_for
from sharding.optimizers.packed_state import tensor_values

MATRIX = "layers.0.matrix.weight"
SAMPLES = {"embedding.weight": (11, 6), MATRIX: (10, 6), "layers.0.norm.weight": (6,)}
"""A small parameter of each kind."""
TRIED_STEPS = 33
"""Enough to meet what an optimizer does only every few steps."""
RESTORED_AFTER = (7, 23)
COMPARED_STEPS = 10
ROUNDING = 1e-3
"""Without equal bits, a restored tensor may have another order in memory. So steps may differ by this share."""


def with_saved_attributes(custom: CustomOptimizer, *, equal_bits: bool) -> CustomOptimizer | None:
    """Return the optimizer with a choice of attributes with which it is restored; None if there is none.

    The default comes first, and then no attribute at all: both fit a state that was saved without this choice.
    """
    if _growing_in_groups(custom):
        return None
    if _continues(custom, equal_bits):
        return custom
    changed = {entry.label for entry in _changed(custom, SAMPLES)}
    for labels in ((), tuple(sorted(changed - _unfit_attributes(custom)))):
        candidate = replace(custom, saved_attributes=labels, _sizes={})
        if _continues(candidate, equal_bits):
            return candidate
    return None


def unfit_state(custom: CustomOptimizer) -> list[str]:
    """Return the names of what an optimizer changes and a checkpoint cannot take."""
    return [f"group[{key!r}]" for key in _growing_in_groups(custom)] + [
        f"self.{label}" for label in sorted(_unfit_attributes(custom))
    ]


def unsaved_attributes(custom: CustomOptimizer, *, equal_bits: bool) -> list[str]:
    """Return the names of the attributes that an optimizer changes, and that are not saved."""
    is_saved = custom.choice(equal_bits=equal_bits)
    return sorted({f"self.{entry.label}" for entry in _stepped(custom, SAMPLES).changed() if not is_saved(entry)})


def _stepped(custom: CustomOptimizer, shapes: Mapping[str, tuple[int, ...]]) -> OptimizerState:
    generator = torch.Generator().manual_seed(0)
    parameters = {name: nn.Parameter(made_up(shape, generator)) for name, shape in shapes.items()}
    optimizer = custom.build(parameters.items())
    state = OptimizerState(optimizer, parameters, lambda entry: False)
    step_with_made_up_gradients(optimizer, parameters, TRIED_STEPS, generator)
    return state


def _changed(custom: CustomOptimizer, shapes: Mapping[str, tuple[int, ...]]) -> list[Entry]:
    return list(_stepped(custom, shapes).changed(or_large=True))


def _unfit_attributes(custom: CustomOptimizer) -> set[str]:
    """Return the attributes of a custom optimizer that cannot be saved.

    They have objects that `can_save` refuses, or values of several weights, which another layout could not divide.
    """
    unfit = set()
    rooms = []
    for shapes in (SAMPLES, {MATRIX: SAMPLES[MATRIX]}):
        room: Counter[str] = Counter()
        for entry in _changed(custom, shapes):
            if not can_save(entry.value):
                unfit.add(entry.label)
            elif not entry.weights:
                room[entry.label] += room_for(entry.value)
        rooms.append(room)
    of_all, of_one = rooms
    return unfit | {label for label in of_all if 0 < of_one[label] != of_all[label]}


def _growing_in_groups(custom: CustomOptimizer) -> list[str]:
    """Return the keys of a group whose tensors grow with its weights. A vector has no room for those."""
    sizes = []
    for name, shape in ((MATRIX, SAMPLES[MATRIX]), ("embedding.weight", SAMPLES["embedding.weight"])):
        _, changes = _stepped(custom, {name: shape}).read()[name]
        sizes.append({key: tensor_values(value) for key, value in changes.items()})
    return [key for key, size in sizes[0].items() if size != sizes[1].get(key, size)]


def _continues(custom: CustomOptimizer, equal_bits: bool) -> bool:
    """Whether a replica that joins with the saved state takes the same steps as the one that has provided it."""
    generator = torch.Generator().manual_seed(0)

    def drawn() -> dict[str, Tensor]:
        return {name: made_up(shape, generator) for name, shape in SAMPLES.items()}

    def stepped(
        updates: WholeUpdates, weights: Mapping[str, Tensor], gradients: Mapping[str, Tensor]
    ) -> dict[str, Tensor]:
        updates.step(lambda name: weights[name].clone(), lambda name: gradients[name].clone(), custom.lr)
        return {name: updates.updated(name).clone() for name in SAMPLES}

    def is_same(joined: Tensor, provided: Tensor, before: Tensor) -> bool:
        if equal_bits:
            return torch.equal(joined, provided)
        return bool((joined - provided).norm() <= ROUNDING * (provided - before).norm() + 1e-7 * before.norm())

    provider = WholeUpdates(custom, SAMPLES, equal_bits=equal_bits, must_save=True)
    weights = drawn()
    joiner = None
    for step in range(TRIED_STEPS):
        gradients = drawn()
        joined = None
        try:
            if step in RESTORED_AFTER:
                joiner = WholeUpdates(custom, SAMPLES, equal_bits=equal_bits)
                for name in SAMPLES:
                    joiner.load(name, provider.state(name))
            if joiner is not None and any(0 <= step - first < COMPARED_STEPS for first in RESTORED_AFTER):
                joined = stepped(joiner, weights, gradients)
        except Exception:  # it has stepped without a restore, so it fails on what it lacks
            return False
        provided = stepped(provider, weights, gradients)
        if joined is not None and not all(is_same(joined[name], provided[name], weights[name]) for name in SAMPLES):
            return False
        weights = provided
    return True
