"""The trace of a flowing round: what a commit record needs so that one process can compute the round again.

A *flowing* round is an open run's round of local steps, in which microbatches of neighbouring steps overlap and lost
ones are dropped. Its result therefore depends on which passes were computed, on their timing relative to the replicas'
inner (local) optimizer steps, and on whose contributions were averaged.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from enum import IntFlag

import numpy as np
from numpy.typing import NDArray

from actors.steps.consensus.packed_work import PackedWork


class Timing(IntFlag):
    """What a stage has done with a microbatch of step t. A pass is *early* if it came before inner step t - 1."""

    FORWARD_EARLY = 1
    BACKWARD = 2
    """The backward pass was computed, and its gradient went into the replica's next inner step."""
    BACKWARD_EARLY = 4


@dataclass(frozen=True)
class AveragedChunks:
    """Whose parts a stage has added, from one chunk on. An average that has resumed after a loss has several."""

    stage: int
    first_chunk: int
    cut_for: int
    """The number of replicas for which the chunks are cut."""
    names: tuple[str, ...]


@dataclass(frozen=True)
class RoundTrace:
    """All passes of the microbatches that any stage has counted."""

    uncredited: PackedWork
    """The passes that the record's work lacks, by name: those of members that were lost or left out, and forward passes
    whose gradient never came. Other stages have learned from them."""
    timings: bytes
    """The `Timing` of each stage and microbatch, compressed."""
    cold: tuple[str, ...]
    """The replicas that have begun the round without the moments of their inner optimizer."""
    averages: tuple[AveragedChunks, ...]

    def timing_table(self) -> NDArray[np.uint8]:
        """Return the timings as [stages, microbatches of the round]. Raises ValueError if they cannot be read."""
        stages = len(self.uncredited.groups)
        microbatches = self.uncredited.steps * self.uncredited.microbatches
        try:
            data = zlib.decompressobj().decompress(self.timings, stages * microbatches + 1)
        except zlib.error as error:
            raise ValueError(f"the timings of a round cannot be read: {error}") from None
        return np.frombuffer(data, np.uint8).reshape(stages, microbatches)
