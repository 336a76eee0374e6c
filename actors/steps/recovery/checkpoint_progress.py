"""What a participant knows of a checkpoint that is being written.

A checkpoint's *holders* are the members that had its commit when it became due. Each writes one *part* of its stage,
and gets a *receipt* for it. The receipts of all parts finalize the stage, and those of all stages go into the manifest.
"""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass
class CheckpointProgress:
    """One checkpoint, as far as is known here."""

    place: tuple[int, int]
    """Timeline and commit."""
    holders: dict[str, int]
    """Participants that held the commit and have a part to write, in order -> stage."""
    stage: int
    """This participant's stage."""
    asked: set[int] = field(default_factory=set)
    """Parts that this participant's shards write."""
    waiting: set[int] = field(default_factory=set)
    """The parts in `asked` that begin only when the shards have written their part of an earlier checkpoint."""
    mine: dict[int, bytes] = field(default_factory=dict)
    """Parts that this participant's shards have written -> receipt."""
    parts: dict[int, bytes] = field(default_factory=dict)
    """Written parts of this stage -> receipt, regardless of the writer."""
    stages: dict[int, bytes] = field(default_factory=dict)
    """Complete stages -> receipt."""
    unable: set[str] = field(default_factory=set)
    """Holders that have lost the commit."""
    turn: int = 0
    """How often a holder whose turn it was has not acted in time."""
    sealing: bool = False
    """Whether this participant has asked its shards to finalize the stage, and has no answer yet."""
    committing: bool = False
    """Whether this participant has asked for the manifest to be written."""
    told: dict[int, set[str]] = field(default_factory=dict)
    """In a large mesh: part -> those that have been told of it."""
    began: float = 0.0
    """When this participant began to write or to watch the checkpoint, by the protocol's clock."""
    is_interrupted: bool = False
    """Whether a holder was lost meanwhile, or this participant has not followed the checkpoint from its beginning."""
    failures: int = 0
    """How many of the parts in `asked` the store has refused since they were last begun."""
    moments: bool = True
    """Whether this stage's parts have the inner optimizer's moments. A stage with `layout.holders` may have none."""
    advanced_at: float = 0.0
    """When the newest part of this stage was complete."""

    @property
    def writers(self) -> list[str]:
        """The holders of this stage; the n-th of them writes part n."""
        return [peer for peer, stage in self.holders.items() if stage == self.stage]

    @property
    def written(self) -> bool:
        """Whether all parts of this stage are in the store."""
        return len(self.parts) == len(self.writers)
