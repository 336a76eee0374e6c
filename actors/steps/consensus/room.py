"""Whether the messages of a run fit on the wire. Pure functions.

Proposals grow with members and microbatches; plans and reports with microbatches; the roster, which travels in pages,
with each key that joins. What would make one of them too large is refused before it happens: a config at the start, a
participant when it asks.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from actors.steps.consensus.decision import ROSTER, Decision
from actors.steps.schema.size import MAX_BYTES, Size

FIXED = Size(16 << 10, 256)
"""Fields of which a message has one, with the reasons for unusable checkpoints."""

# Of one member in a proposal with its proof, without its name; and more if voters may lie.
MEMBER = Size(480, 10)
SIGNED_AVERAGE = Size(160, 0)

NAMES = 6
"""How often a decision has the name of a member."""

# A profile with a timeline, and how many a commit record has at most.
PROFILE = Size(2000, 10)
MAX_PROFILES = 64

RESERVE = Size(32 << 10, 2048)
"""For a roster that travels whole, and for evidence."""

# Entries of a roster, so that it stays below `MAX_ROSTER_BYTES`. A key takes one, and more with a ticket or a group.
# Newcomers leave the rest for the rollbacks and returns of those that take part.
MAX_REMEMBERED = 300_000
MAX_FOR_NEWCOMERS = 250_000

USUAL_NAME = 16


@dataclass(frozen=True)
class RunShape:
    """The settings on which the size of messages depends."""

    stages: int
    microbatches: int
    validation_microbatches: int
    liars: int = 0
    interval: int = 1
    """Steps of a round at most."""

    def largest_message(self, name_lengths: Iterable[int], remembered: Size) -> Size:
        """Return the bounds for members with such names, and this much more in a decision."""
        lengths = list(name_lengths)
        members = (MEMBER + SIGNED_AVERAGE if self.liars else MEMBER) * len(lengths) + Size(NAMES * sum(lengths))
        counted = Size(3, 1) * (self.microbatches * self.stages) + Size(96, 2) * self.stages
        losses = Size()
        if self.interval > 1:
            bitmaps = Size(self.microbatches * self.interval // 8 + 80, 1) * len(lengths)
            counted = bitmaps + Size(96, 2) * self.stages + Size(18, 2) * self.interval
            losses = Size(9, 1) * (self.interval + self.validation_microbatches)
        decision = members + counted + PROFILE * min(len(lengths), MAX_PROFILES) + remembered
        row = Size(32 + 3 * self.stages, 5 + self.stages)
        routes = row * (self.microbatches + self.validation_microbatches) + Size(210, 3) * len(lengths)
        either = Size(max(decision.nbytes, routes.nbytes), max(decision.entries, routes.entries))
        return FIXED + either + losses + Size(12, 1) * (self.microbatches * self.interval)

    def can_begin(self, members: int) -> bool:
        """Whether a run of this many participants fits."""
        return self.largest_message([USUAL_NAME] * members, RESERVE).weight <= MAX_BYTES

    def has_room(self, decision: Decision, *, newcomer: str | None = None) -> bool:
        """Whether the run can continue with a decision. `newcomer`: name of a participant that it gives a stage."""
        names = [member.name for member in decision.members] + ([] if newcomer is None else [newcomer])
        entries = sum(len(getattr(decision, name)) for name in ROSTER)
        if entries > (MAX_REMEMBERED if newcomer is None else MAX_FOR_NEWCOMERS):
            return False
        return self.largest_message((len(name.encode()) for name in names), RESERVE).weight <= MAX_BYTES
