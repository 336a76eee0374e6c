"""What is compared of a round."""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.consensus.commit_record import CommitRecord


@dataclass(frozen=True)
class Round:
    """A committed round, real or virtual."""

    committed_at: float
    steps: int
    work_s: float
    """The time from its first plan until the pipeline was drained."""
    dropped_share: float
    microbatches: dict[str, int]
    """The number that each member has counted."""
    computed_s: dict[str, float]
    """The time of each member's passes."""
    uplinks: dict[str, float]
    """The bytes/s that each member has measured; 0 for none."""

    @classmethod
    def of(cls, committed_at: float, record: CommitRecord) -> Round:
        """Return the round of a record."""
        return cls(
            committed_at,
            record.commit - record.step,
            record.work_seconds,
            record.dropped_tokens / (record.tokens + record.dropped_tokens),
            {name: len(indices) for name, indices in record.work.items()},
            {name: profile.forward + profile.backward for name, profile in record.profiles.items()},
            {name: profile.up_bytes_per_s for name, profile in record.profiles.items()},
        )
