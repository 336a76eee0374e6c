"""What inference asks of a participant's shards. Does not import torch."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, ClassVar

from actors.interface.serve_config import PublishedCheckpoint
from actors.interface.spec import ParticipantSpec
from actors.shards.extension import ShardCall
from actors.shards.storage.part_saver import describe, load_checkpoint
from checkpoint.format.errors import CheckpointError
from sharding.generation.batch import Batch


@dataclass(frozen=True)
class Generate(ShardCall):
    """Computes a batch, of which there is one at a time. The first rank's answer is its `Computed`."""

    batch: Batch
    on_all_ranks: ClassVar[bool] = False

    @property
    def tokens(self) -> int:
        """The tokens of all pieces."""
        return sum(tokens for _, tokens in self.batch.pieces)


@dataclass(frozen=True)
class KeepCopies(ShardCall):
    """Keeps copies of these versions of the weights, and drops all others. A new one is that of the last commit."""

    versions: tuple[int, ...]


@dataclass(frozen=True)
class LoadPublished(ShardCall):
    """Reads a checkpoint's weights as its version. Each rank answers why that has failed, or with an empty text."""

    checkpoint: PublishedCheckpoint
    keys: tuple[bytes, ...] = field(repr=False)


def load_published(copy: Any, spec: ParticipantSpec, call: LoadPublished) -> str:
    """Read a stage's parameters into a copy that answers requests. Return why that has failed, or an empty text.

    The copy has `state_inventory` and `load_named_state`, as an engine does.
    """
    checkpoint = call.checkpoint
    place = spec.checkpoint.resume, checkpoint.id.timeline, checkpoint.id.commit
    try:
        load_checkpoint(
            copy, place, spec.stage.index, spec.layout.stages, reads=True, named=checkpoint.manifest, keys=call.keys
        )
    except CheckpointError as error:  # the training does not need this checkpoint, so its shards go on
        return describe(error)
    return ""
