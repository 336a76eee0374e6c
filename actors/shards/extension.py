"""How an extension gives a participant's shards work of its own, beside the training. Does not import torch.

In the control process, it hands a `ShardCall` to the `ShardSupervisor`. In each shard's process, its `ShardExtension`
carries that out. An extension's `shard_hooks.py` fills the hooks.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

if TYPE_CHECKING:
    from sharding.engine.spec import EngineSpec


PARAMETER = "model."
"""The beginning of a parameter's name in a stage's state."""


class ShardCall:
    """The base class of an extension's work. It runs in order with jobs and operations, and never comes from a peer."""

    on_all_ranks: ClassVar[bool] = True
    """If false, only the tensor parallel ranks of the first data parallel one take part."""

    @property
    def tokens(self) -> int:
        """The tokens that it passes forward through the stage. An emulated or limited device is paced by them."""
        return 0


@dataclass(frozen=True)
class ReadParameters(ShardCall):
    """The only call of the core. Rank 0 answers with these tensors of the state, by their names in the model."""

    names: tuple[str, ...]


class ShardExtension:
    """What an extension adds to one rank. `ShardProcess` calls `make_engine` and `attach` once, and then `execute`."""

    calls: ClassVar[tuple[type[ShardCall], ...]] = ()
    """The kinds of work that it carries out."""

    def make_engine(self, settings: EngineSpec) -> Any:
        """Return an engine that takes the place of `StageEngine` in a run that does not train, or None."""
        return None

    def attach(self, engine: Any) -> None:
        """Take the rank's engine, which has just been built."""

    def execute(self, call: ShardCall) -> Any:
        """Carry out one of `calls`, and return this rank's answer. An error leads to new shards."""
        raise NotImplementedError
