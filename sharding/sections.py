"""Bundles the sections of the run config that travel whole to participants, the step protocol and the engine.

So a new setting needs only its field, and the code that reads it.
"""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Any

from sharding.config import INT8, AveragingConfig, CodecConfig, LayoutConfig, ModelConfig, OptimizerConfig
from sharding.local_config import LocalConfig
from sharding.parts import UsedPart, is_custom
from sharding.train_config import TrainConfig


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
    """The default serves simulations, whose links are slow. A real run always passes its own codec."""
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
        return {section.name: getattr(source, section.name) for section in fields(cls)} | changed
