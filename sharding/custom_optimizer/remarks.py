"""Tries a custom optimizer for what its user should know at the start: settings that it ignores, and what it loses."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import torch
from torch import Tensor, nn

from sharding.config import OptimizerConfig, ParameterGroup
from sharding.custom_optimizer.global_seeds import seeded_globally
from sharding.custom_optimizer.optimizer import CustomOptimizer, made_up, step_with_made_up_gradients
from sharding.custom_optimizer.optimizer_trial import unrestored_sentence
from sharding.custom_optimizer.restore_trial import MATRIX, SAMPLES, unsaved_attributes, with_saved_attributes
from sharding.optimizers.groups import set_learning_rate
from sharding.optimizers.modes import has_modes
from sharding.plan.optimizer_traits import Run, outer_traits, traits

STEPS = 12
OF_BUILT_IN = ("beta1", "beta2", "eps", "momentum", "muon_momentum")


def ignored_settings(run: Run) -> Iterator[tuple[str, str]]:
    """Yield the key of each setting that cannot take effect with the run's custom optimizers, and the reason."""
    config = run.optimizer
    if outer_traits(run.averaging).is_custom and run.averaging.outer_momentum != type(run.averaging).outer_momentum:
        yield "averaging.outer_momentum", "a custom outer optimizer gets only averaging.outer_options"
    if not traits(config).is_custom:
        return
    custom = CustomOptimizer.inner(config)
    for name in OF_BUILT_IN:
        if getattr(config, name) != getattr(OptimizerConfig, name):
            yield f"optimizer.{name}", f"the {custom} gets only optimizer.options"

    entries = config.groups
    config = replace(config, groups=[])  # they may match the made-up parameters, or not
    weights = _trained(CustomOptimizer.inner(config))

    def is_ignored(other: OptimizerConfig) -> bool:
        return torch.equal(_trained(CustomOptimizer.inner(other)), weights)

    if config.embedding_lr_ratio != 1 and is_ignored(replace(config, embedding_lr_ratio=1.0)):
        yield "optimizer.embedding_lr_ratio", f"the {custom} does not keep the `lr` of the embedding's group"
    slower = replace(config, groups=[ParameterGroup(MATRIX, lr_ratio=0.5)])
    if any(entry.lr_ratio is not None for entry in entries) and is_ignored(slower):
        yield "optimizer.groups", f"the {custom} does not keep the `lr` of its groups"
    stronger = replace(config, groups=[ParameterGroup(MATRIX, weight_decay=config.weight_decay + 1)])
    if any(entry.weight_decay is not None for entry in entries) and is_ignored(stronger):
        yield "optimizer.groups", f"the {custom} does not use the `weight_decay` of its groups"
    # A tiny decay at a tiny rate may be lost in rounding, so the other value is large.
    decaying = replace(config, weight_decay=config.weight_decay + 1)
    if config.weight_decay not in (0, OptimizerConfig.weight_decay) and is_ignored(decaying):
        yield "optimizer.weight_decay", f"the {custom} does not use the `weight_decay` of its groups"
    if config.weight_decay and not config.decay_embeddings:
        exempt = _trained(CustomOptimizer.inner(decaying))
        if torch.equal(exempt, _trained(CustomOptimizer.inner(replace(decaying, decay_embeddings=True)))):
            yield "optimizer.decay_embeddings", f"the {custom} does not use the `weight_decay` of the embedding's group"


def remarks(run: Run) -> Iterator[str]:
    """Yield a sentence for each way in which a custom optimizer of the run does not run as it would by itself."""
    has_local_steps = run.averaging.has_local_steps
    inner = traits(run.optimizer)
    if inner.is_custom:
        custom = CustomOptimizer.inner(run.optimizer)
        yield from _about_rates(custom)
        if torch.equal(_trained(custom), _trained(custom, rate=0.5)):
            yield f"The {custom} does not use the `lr` of its groups, so optimizer.schedule and the warm-up do nothing."
        if has_local_steps:
            yield from _about_modes(custom, "each replica has its own with local steps (averaging.interval above 1)")
        elif not inner.has_modes:
            yield from _about_modes(custom, "it does not give those of a single parameter from that one's state")
        yield from _about_state(custom, equal_bits=not has_local_steps and not inner.inexact_operation)
    if outer_traits(run.averaging).is_custom:
        custom = CustomOptimizer.outer(run.averaging)
        yield from _about_rates(custom)
        yield from _about_modes(custom, "only those of an inner optimizer are used")
        yield from _about_state(custom, equal_bits=True)


def _about_rates(custom: CustomOptimizer) -> Iterator[str]:
    _, optimizer = custom.try_steps(SAMPLES, 0)
    rates = [group.get("lr") for group in optimizer.param_groups]
    _, optimizer = custom.try_steps(SAMPLES, STEPS)
    if rates != [group.get("lr") for group in optimizer.param_groups]:
        yield (
            f"The {custom} changes the `lr` of a group in its step, but that is set anew before each step. To adapt a "
            "rate, keep a factor under another key of the group."
        )


def _about_modes(custom: CustomOptimizer, reason: str) -> Iterator[str]:
    _, optimizer = custom.try_steps(SAMPLES, 0)
    if has_modes(optimizer):
        yield (
            f"The {custom} stays in train(), and its eval() is never called, so validation, checkpoints and exports "
            f"have the training weights and not the evaluation weights: {reason}."
        )


def _about_state(custom: CustomOptimizer, *, equal_bits: bool) -> Iterator[str]:
    if with_saved_attributes(custom, equal_bits=equal_bits) is None:
        yield unrestored_sentence(custom)
    elif unsaved := unsaved_attributes(custom, equal_bits=equal_bits):
        yield (
            f"The {custom} changes {', '.join(unsaved)}, which checkpoints do not have. Its first steps do not depend "
            "on that. If later ones do, keep it in `self.state[weight]`."
        )


def _trained(custom: CustomOptimizer, rate: float = 1.0) -> Tensor:
    """Return made-up weights after a few steps, in which the schedule has `rate` times the optimizer's rate."""
    generator = torch.Generator().manual_seed(0)
    parameters = {name: nn.Parameter(made_up(shape, generator)) for name, shape in SAMPLES.items()}
    with seeded_globally(0), torch.no_grad():
        optimizer = custom.build(parameters.items())
        set_learning_rate(optimizer, rate * custom.lr)
        step_with_made_up_gradients(optimizer, parameters, STEPS, generator)
        return torch.cat([parameter.flatten() for parameter in parameters.values()])
