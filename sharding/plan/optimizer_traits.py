"""Describes an optimizer, built in or custom, by its *traits*, such as the size of its state. No torch.

The planner, the admission server and the size checks ask for traits, and never for an optimizer's name. The launcher
measures a custom optimizer's traits and writes them into the config (`sharding.custom_optimizer.optimizer_trial`).
The *inner* optimizer takes the ordinary steps. The *outer* one takes a step after each round of local steps.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Protocol

from sharding.config import AveragingConfig, ModelConfig, OptimizerConfig
from sharding.parts import PartError, is_known, known_names
from sharding.plan.partition import StageSpec, trained_parameters

UNSAVED_STATE = "unsaved state"
"""The steps depend on something that a replica which joins does not get, such as an attribute that counts them."""


class Run(Protocol):
    """A run's config, or the sections that a participant has of it."""

    @property
    def model(self) -> ModelConfig: ...
    @property
    def optimizer(self) -> OptimizerConfig: ...
    @property
    def averaging(self) -> AveragingConfig: ...


@dataclass(frozen=True)
class Traits:
    """The properties of an inner or an outer optimizer."""

    hidden_state: float
    """The fp32 values of its state for each value of a matrix in the decoder blocks."""
    other_state: float
    """The same for embedding, head and norms."""
    is_custom: bool = False
    """Whether it is a user's. Nobody has then measured how well it learns, and it gets whole parameters."""
    orthogonalizes: bool = False
    """Whether `MatrixUpdates` makes the updates of the blocks' matrices."""
    is_adaptive: bool = False
    """Whether all other parameters have Adam's two moments."""
    unit_rate: float = 0.0
    """A good learning rate for a small new model, times the root of its width; 0 if none is known."""
    inexact_operation: str = ""
    """An operation of its step whose last bits depend on the device, or `UNSAVED_STATE`; empty if replicas agree."""
    state_layout: str = ""
    """A digest of a custom optimizer's name and the keys of its state. It loads only a state with the same."""
    saved_attributes: tuple[str, ...] | None = None
    """The attributes of a custom optimizer that are a part of its state. None: those that have a single value."""
    has_modes: bool = False
    """Whether validation, checkpoints and answers get the weights that its `eval()` makes."""

    @property
    def is_elementwise_adam(self) -> bool:
        """Whether every element's step is scaled by its own second moment."""
        return self.is_adaptive and not self.orthogonalizes

    def state_values(self, model: ModelConfig, stage: StageSpec) -> int:
        """Return about how many fp32 values its state has for a stage."""
        tables = table_parameters(model, stage)
        return round(self.hidden_state * (trained_parameters(model, stage) - tables) + self.other_state * tables)


def _sgd(config: OptimizerConfig) -> Traits:
    buffers = int(config.momentum > 0)
    return Traits(buffers, buffers)


INNER: dict[str, Callable[[OptimizerConfig], Traits]] = {
    "adamw": lambda _: Traits(2, 2, is_adaptive=True, unit_rate=0.04),
    "sgd": _sgd,
    "muon": lambda _: Traits(1, 2, orthogonalizes=True, is_adaptive=True, unit_rate=0.15),
}
OUTER = {"nesterov": Traits(1, 1)}
SETTINGS = {
    "optimizer": "optimizer.name",
    "outer_optimizer": "averaging.outer_optimizer",
    "schedule": "optimizer.schedule",
}
"""The setting that names a part of each kind."""
MAX_STATE = 1e6
"""No real optimizer keeps this many values for each one of a parameter."""


def traits(config: OptimizerConfig) -> Traits:
    """Return the traits of a config's optimizer. Raises PartError for an unknown name or a malformed description."""
    if config.name in INNER:
        return INNER[config.name](config)
    return _described("optimizer", config.name, config.description)


def outer_traits(averaging: AveragingConfig) -> Traits:
    """Return the traits of the outer optimizer, which has no state without local steps.

    Raises PartError for an unknown name or a malformed description.
    """
    if not averaging.has_local_steps:
        return Traits(0, 0)
    if averaging.outer_optimizer in OUTER:
        return OUTER[averaging.outer_optimizer]
    return _described("outer_optimizer", averaging.outer_optimizer, averaging.outer_description)


def _described(kind: str, name: str, description: Mapping[str, Any]) -> Traits:
    """Read a custom optimizer's traits from its description in the config. Raises PartError."""
    if not description:  # no launcher has measured it yet
        if not is_known(kind, name):
            known = known_names(kind)
            raise PartError(f"{SETTINGS[kind]} = {name!r} is unknown; use one of {', '.join(known)}.")
        return Traits(2, 2, is_custom=True)
    match description:
        case {
            "hidden_state": int() | float() as hidden,
            "other_state": int() | float() as other,
            "inexact_operation": str() as operation,
            "state_layout": str() as layout,
        } if 0 <= hidden <= MAX_STATE and 0 <= other <= MAX_STATE and re.fullmatch("[0-9a-f]{8}", layout):
            measured = Traits(hidden, other, is_custom=True, inexact_operation=operation, state_layout=layout)
            # These two are absent unless they are needed, so that a stored run keeps its description and its hash.
            measured = replace(measured, has_modes=description.get("has_modes") is True)
            match description.get("saved_attributes"):
                case None:
                    return measured
                case list(labels) if all(isinstance(label, str) for label in labels):
                    return replace(measured, saved_attributes=tuple(labels))
    raise PartError(f"The description of the {kind} {name!r} is malformed. Leave it out: the launcher sets it.")


def table_parameters(model: ModelConfig, stage: StageSpec) -> int:
    """Return the number of a stage's trained parameters in the embedding and the head."""
    if model.lora_rank:
        return 0
    return (stage.embedding + stage.head) * model.vocab_size * model.hidden_size


def common_values(model: ModelConfig, stage: StageSpec, averaging: AveragingConfig) -> int:
    """Return the number of a stage's weights, with the state of the outer optimizer."""
    return trained_parameters(model, stage) + outer_traits(averaging).state_values(model, stage)


def ema_values(optimizer: OptimizerConfig, model: ModelConfig, stage: StageSpec) -> int:
    """Return the number of values in the moving average of a stage's weights; 0 without `optimizer.ema`."""
    return trained_parameters(model, stage) if optimizer.ema else 0


def checkpoint_values(run: Run, stage: StageSpec) -> int:
    """Return the number of a stage's weights, with the states of both optimizers."""
    inner = traits(run.optimizer)
    training_weights = trained_parameters(run.model, stage) if inner.has_modes or run.optimizer.ema else 0
    return common_values(run.model, stage, run.averaging) + inner.state_values(run.model, stage) + training_weights


def unpriced(run: Run) -> list[str]:
    """Return the settings that name optimizers whose effect on the loss nobody has measured."""
    settings = []
    if traits(run.optimizer).is_custom:
        settings.append(f"optimizer.name={run.optimizer.name}")
    if outer_traits(run.averaging).is_custom:
        settings.append(f"averaging.outer_optimizer={run.averaging.outer_optimizer}")
    return settings
