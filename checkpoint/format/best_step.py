"""The step with the lowest validation loss, as decisions and manifests record it.

A run keeps the checkpoint with the lowest validation loss, and may stop early when that loss no longer falls. Both need
this record, which is saved so that it survives a resume.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass

from checkpoint.format.names import MAX_COMMIT, MAX_TIMELINE, CheckpointId
from checkpoint.format.strict_json import JsonObject

BEST = "best"
"""The key in `Manifest.protocol`."""
MAX_LOSS = 1e30


@dataclass(frozen=True)
class BestStep:
    """What the validations of a training run have found so far.

    The best checkpoint is usually that of `commit`. It is another one if the model was best before the first step, or
    if the checkpoint could not be written.
    """

    commit: int
    """The commit with the lowest validation loss."""
    loss: float
    kept_timeline: int = 0
    kept_commit: int = 0
    """The commit of the checkpoint with the lowest validation loss, or 0 if no checkpoint has been validated."""
    kept_loss: float = 0.0
    last_commit: int = 0
    """The commit with which the run ends because its patience is used up, or 0 while it goes on."""

    @property
    def checkpoint(self) -> CheckpointId | None:
        """The checkpoint with the lowest validation loss."""
        return CheckpointId(self.kept_timeline, self.kept_commit) if self.kept_commit else None

    @property
    def is_plausible(self) -> bool:
        """Whether all values have their types and ranges."""
        counts = (self.commit, self.kept_timeline, self.kept_commit, self.last_commit)
        return (
            all(isinstance(value, int) and 0 <= value <= MAX_COMMIT for value in counts)
            and self.kept_timeline <= MAX_TIMELINE
            and all(isinstance(value, float) and abs(value) <= MAX_LOSS for value in (self.loss, self.kept_loss))
        )

    def to_json(self) -> JsonObject:
        """Return the record as it is stored in a manifest."""
        return asdict(self)

    @classmethod
    def from_json(cls, value: object) -> BestStep | None:
        """Read what `to_json` has returned. Anything else gives None."""
        if not isinstance(value, dict) or not value.keys() >= cls.__dataclass_fields__.keys():
            return None
        best = cls(**{name: value[name] for name in cls.__dataclass_fields__})
        return best if best.is_plausible else None
