"""Sections of the run config travel whole, to participants, the step protocol and the engine.

So a new setting needs only its field, and the code that reads it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from typing import Any, TypeVar

from sharding.config import INT8, AveragingConfig, CodecConfig, LayoutConfig, ModelConfig, OptimizerConfig
from sharding.local_config import LocalConfig
from sharding.parts import UsedPart, is_custom
from sharding.train_config import TrainConfig

T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class Sections:
    """The sections that the engine can read. Subclasses add those of their package."""

    model: ModelConfig = field(default_factory=ModelConfig)
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    train: TrainConfig = field(default_factory=TrainConfig)
    layout: LayoutConfig = field(default_factory=LayoutConfig)
    local: LocalConfig = field(default_factory=LocalConfig)
    """The devices of one participant, with its overrides applied."""
    codec: CodecConfig = INT8
    """A run always passes its own. The simulations' runs have slow links."""
    averaging: AveragingConfig = field(default_factory=AveragingConfig)

    @property
    def custom_parts(self) -> list[UsedPart]:
        """The user's code that a participant of this run runs."""
        ends = self.model.ends
        named = (
            UsedPart("block", self.model.block, self.model.block_hash),
            UsedPart("loss", self.train.loss, self.train.loss_hash),
            UsedPart("codec", self.codec.custom_name, self.codec.source_hash),
            *([UsedPart("codec", ends.codec, ends.source_hash)] if ends else []),
            UsedPart("optimizer", self.optimizer.name, self.optimizer.source_hash),
            UsedPart("outer_optimizer", self.averaging.outer_optimizer, self.averaging.outer_hash),
        )
        return [part for part in dict.fromkeys(named) if is_custom(part.kind, part.name)]

    @classmethod
    def taken_from(cls, source: object, **changed: Any) -> dict[str, Any]:
        """Return the sections of this class as `source` has them, for the constructor of a subclass."""
        return {one.name: getattr(source, one.name) for one in fields(cls)} | changed


class Alias[T]:
    """A short name of a setting, as in `seed = Alias[int]("train.seed")`."""

    def __init__(self, key: str) -> None:
        self.section, self.setting = key.split(".")

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> T:
        value: T = getattr(getattr(instance, self.section), self.setting)
        vars(instance)[self._name] = value  # later reads are as fast as those of a field
        return value


def accepts_aliases(positional: str) -> Callable[[type[T]], type[T]]:
    """Let the constructor of a dataclass, and so `replace`, take its aliases, and these arguments by position."""
    order = positional.split()

    def decorate(cls: type[T]) -> type[T]:
        aliases = {name: one for name, one in vars(cls).items() if isinstance(one, Alias)}
        init: Callable[..., None] = cls.__init__

        @functools.wraps(init)
        def with_aliases(self: T, *values: Any, **given: Any) -> None:
            if len(values) > len(order):
                raise TypeError(f"{cls.__name__} takes at most {len(order)} positional arguments")
            given = dict(**dict(zip(order, values, strict=False)), **given)
            init(self, **{name: value for name, value in given.items() if name not in aliases})
            for name in given.keys() & aliases.keys():
                section = aliases[name].section
                setting = aliases[name].setting
                vars(self)[section] = replace(getattr(self, section), **{setting: given[name]})

        cls.__init__ = with_aliases  # type: ignore[assignment]
        return cls

    return decorate
