"""Signed statements about a member's work, and the evidence that convicts it.

In a run that checks work, a replica signs each activation or gradient that it sends (its *answer*). Another replica of
the stage, the *twin*, recomputes some answers and signs what it finds. A decision that *convicts* a member, and so bars
it from the run, carries these statements as `Evidence`. The checks themselves are in `steps/checks/`.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class SignedAnswer:
    """What a replica has made of its inputs: an activation, or the gradient of its input."""

    peer: str
    step_id: int
    index: int
    stage: int
    inner_steps: int
    """The inner steps that its weights had taken in the round; 0 for the weights that all replicas have in common."""
    inputs: tuple[bytes, ...]
    """Hash of the stage's input and, for a gradient, of the gradient that came back. Empty stands for none: for token
    ids that it has read itself, and for what comes back to the last stage."""
    output: bytes
    """Hash of what it has sent."""
    signature: bytes = b""

    @property
    def is_gradient(self) -> bool:
        """Whether the answer is that of a backward pass."""
        return len(self.inputs) == 2


@dataclass(frozen=True)
class TwinFinding:
    """What another replica, the twin, gets from the inputs of an answer."""

    twin: str
    answer: bytes
    """Digest of the `SignedAnswer`."""
    seed: bytes
    """The seed of the random projections."""
    claimed: bytes
    """Projections of the answer, float32."""
    own: bytes
    """The projections of the twin's result."""
    spread: float
    """How far the twin's result moves if its values are rounded in another way; 0 if there was no need to find out."""
    inner_steps: int
    """The inner steps, as in `SignedAnswer`, of the weights that the twin has used."""
    signature: bytes = b""


@dataclass(frozen=True)
class PartFinding:
    """Another replica has seen that a member's parts of the average have a size that its work cannot have."""

    witness: str
    peer: str
    stage: int
    step_id: int
    signature: bytes = b""


@dataclass(frozen=True)
class Evidence:
    """The evidence against one member: its answer and what twins have found, or findings about its parts."""

    peer: str
    answer: SignedAnswer | None = None
    twins: tuple[TwinFinding, ...] = ()
    parts: tuple[PartFinding, ...] = ()

    @property
    def step_id(self) -> int:
        """The id of the earliest step or round that the evidence is about."""
        return self.answer.step_id if self.answer else min((finding.step_id for finding in self.parts), default=0)
