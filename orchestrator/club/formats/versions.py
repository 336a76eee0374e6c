"""The phases of a club, and the versions of its model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import StrEnum
from fractions import Fraction

from checkpoint.storage.bundles import Bundle
from orchestrator.lessons.scores import Scores

SAME_LOSS = 0.05
"""Validation losses that differ by less count as equal. That is 5 % of the perplexity."""


class Phase(StrEnum):
    """What a notice asks of the members."""

    GATHERING = "gathering"
    """Apply to the host, who waits for enough machines."""
    TRAINING = "training"
    """Train the last of its versions."""
    SERVING = "serving"
    """Answer requests with one of its versions."""


class VersionState(StrEnum):
    """How far a version has come."""

    TRAINING = "training"
    FINISHED = "finished"
    ABANDONED = "abandoned"
    """The host has given its training run up."""
    DIVERGED = "diverged"
    """The version's training run has ended without a good checkpoint."""
    DAMAGED = "damaged"
    """No checkpoint of it is whole on the members' disks."""
    FORGOTTEN = "forgotten"
    """The trustees have agreed to delete its weights."""


@dataclass(frozen=True)
class Source:
    """One person's part of the data of a version."""

    person: str
    name: str
    tokens: int
    """The source's weight in the mix."""
    code: str = ""
    """The code of the contribution. The host's own data have none."""


@dataclass(frozen=True)
class Version:
    """One training run of a club, and the model at its end. A stored one may have only some of these fields."""

    number: int
    """The version's number, from 1. The number of an abandoned version is not used again."""
    state: VersionState = VersionState.TRAINING
    parent: int = 0
    """The version from which it has started, or 0 for the base model."""
    run: str = ""
    """The hash that tells its training run from any other one with this number. Empty if it is not known."""
    first_timeline: int = 0
    """The version's checkpoints have this timeline or a later one, below that of the next version."""
    first_commit: int = 0
    last_commit: int = 0
    """The commit with which the training run ends, unless it stops early."""
    steps: int = 0
    """The updates that were asked for."""
    data: str = ""
    """The names of its sources, without the folders of the host's machine."""
    changes: str = ""
    """What differs from its parent, for people."""
    settings: str = ""
    """The hash of the settings in the host's command, by which a repeated command is recognised."""
    text: str = ""
    """The same for the content of its data."""
    checkpoint: str = ""
    """The folder of the checkpoint that is this version."""
    manifest: str = ""
    """The hash of that checkpoint's manifest."""
    damaged: tuple[str, ...] = ()
    """Later checkpoints of its training run that were not whole. They stay, since a backup may bring the rest."""
    loss: float | None = None
    """The validation loss of its checkpoint."""
    first_loss: float | None = None
    """The validation loss before its first step, which is that of its parent."""
    validation: str = ""
    """Names the validation set. Only losses on the same one can be compared."""
    sources: tuple[Source, ...] = ()
    """The data that the version learns, each part with the person whose it is."""
    tokens: Bundle | None = None
    """The copy of them that the members keep while it is being trained."""
    scores: Scores | None = None
    """What a lesson has achieved. They decide whether it takes over, in place of its loss."""

    @property
    def people(self) -> dict[str, Fraction]:
        """Each person's share of its data, the largest first."""
        tokens: Counter[str] = Counter()
        for one in self.sources:
            tokens[one.person] += max(0, one.tokens)
        return {person: Fraction(count, tokens.total()) for person, count in tokens.most_common() if count}

    @property
    def without_contributions(self) -> Version:
        """It with only the host's sources. The log lists each member's file once, with the versions that learn it."""
        return replace(self, sources=tuple(one for one in self.sources if not one.code))

    @property
    def is_usable(self) -> bool:
        """Whether it can answer requests, or be the start of another version."""
        return self.state is VersionState.FINISHED

    def is_same_training(self, other: Version) -> bool:
        """Whether both are records of one training run, perhaps from different days."""
        return self.number == other.number and (self.run == other.run or not self.run or not other.run)


@dataclass(frozen=True)
class DraftedRun:
    """A run for which the host gathers people. No folder has it until they have come."""

    number: int
    """That of its notice."""
    versions: tuple[Version, ...]


def loss_before(version: Version, answering: Version) -> float | None:
    """Return the loss of the version that answers on the validation set of a new one, if that is known."""
    if version.parent == answering.number and version.first_loss is not None:
        return version.first_loss
    return answering.loss if answering.validation == version.validation else None


def is_worse(version: Version, answering: Version) -> bool:
    """Whether a new version has to wait for the host's word before it takes the place of the one that answers."""
    if version.scores is not None:
        return bool(version.scores.problem)
    before = loss_before(version, answering)
    return before is not None and version.loss is not None and version.loss > before + SAME_LOSS


def version_of(versions: Iterable[Version], number: int) -> Version | None:
    """Return the version with this number, or None."""
    return next((one for one in versions if one.number == number), None)


def pinned_checkpoints(versions: Iterable[Version]) -> list[str]:
    """Return the folders of the checkpoints that no member deletes."""
    kept = (one for one in versions if one.state is not VersionState.FORGOTTEN)
    return [folder for one in kept for folder in (one.checkpoint, *one.damaged) if folder]
