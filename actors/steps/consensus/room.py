"""Whether the messages of a run fit on the wire. Pure functions.

Proposals grow with the members and with the microbatches of a step, and plans and reports with the microbatches. The
*roster*, a decision's lists of members and assignments, grows with each key that joins. Whatever would make one of them
too large is refused beforehand: a config at the start (`can_begin`), and a participant when it asks (`has_room`). A
round of local steps ends early if the record of who has computed what fills its room (`room_for_work`).

`Size(bytes, entries)` bounds an encoded value. So `Size(3, 1) * n` stands for a list of n integers of 3 bytes each.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from actors.steps.consensus.decision import ROSTER, Decision
from actors.steps.consensus.message_size import MAX_BYTES, Size
from actors.steps.consensus.packed_work import MAX_CELLS

FIXED = Size(16 << 10, 256)
"""Fields of which a message has one, with the reasons for unusable checkpoints."""

# What one member adds to a proposal with its proof, without its name; and what it adds beyond that if voters may lie.
MEMBER = Size(480, 10)
SIGNED_AVERAGE = Size(160, 0)

NAMES = 6
"""How often a decision has the name of a member."""

# A profile with a timeline, and how many a commit record has at most.
PROFILE = Size(2000, 10)
MAX_PROFILES = 64

RESERVE = Size(32 << 10, 2048)
"""The room that is reserved for a roster that travels whole, and for evidence."""

# Entries of a roster, so that it stays below `MAX_ROSTER_BYTES`. A key takes one, and more with a ticket or a group.
# Newcomers leave the rest for the rollbacks and returns of those that take part.
MAX_REMEMBERED = 300_000
MAX_FOR_NEWCOMERS = 250_000

# The bytes of a name that are assumed before the participants are known.
USUAL_NAME = 16

COUNTED = Size(12, 1)
"""A microbatch with its loss in a report."""
PACKED_WORK = Size(128 << 10)
"""The least room for the packed work of a round."""
PLAIN_WORK = Size(16 << 10, 1024)
"""What a message takes at most before it packs its microbatches."""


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
        """Return an upper bound for the run's largest message.

        `name_lengths` has the bytes of each member's name, and `remembered` is further room that a decision needs. The
        largest message has either a decision or the routes of a step, beside one member's report of its own work.
        """
        lengths = list(name_lengths)
        members = (MEMBER + SIGNED_AVERAGE if self.liars else MEMBER) * len(lengths) + Size(NAMES * sum(lengths))
        counted = Size(3, 1) * (self.microbatches * self.stages) + Size(96, 2) * self.stages
        losses = Size()
        own_report = COUNTED * (self.microbatches * self.interval)
        if self.interval > 1:
            # With local steps, each member's work is a bitmap over the round, or is packed if that is smaller.
            work = Size(self.microbatches * self.interval // 8) * len(lengths)
            losses = Size(9, 1) * (self.interval + self.validation_microbatches)
            packed_report = COUNTED * self.microbatches + PLAIN_WORK + losses
            if (PACKED_WORK + packed_report).nbytes < (work + own_report).nbytes:  # else packing keeps within both
                work = PACKED_WORK
                own_report = packed_report
            counted = work + Size(80, 1) * len(lengths) + Size(96, 2) * self.stages + Size(18, 2) * self.interval
        decision = members + counted + PROFILE * min(len(lengths), MAX_PROFILES) + remembered
        # A row of a `RouteTable` has the microbatch, three numbers for its plan, the origin, and each stage's replica.
        row = Size(32 + 3 * self.stages, 5 + self.stages)
        routes = row * (self.microbatches + self.validation_microbatches) + Size(210, 3) * len(lengths)
        either = Size(max(decision.nbytes, routes.nbytes), max(decision.entries, routes.entries))
        return FIXED + either + losses + own_report

    def room_for_work(self, names: Iterable[str]) -> int:
        """Return the bytes that the packed work of a round may take with these members."""
        lengths = [len(name.encode()) for name in names]
        return PACKED_WORK.nbytes + max(0, MAX_BYTES - self.largest_message(lengths, RESERVE).nbytes)

    def can_begin(self, members: int) -> bool:
        """Whether a run of this many participants fits."""
        is_short = self.stages * self.microbatches * self.interval <= MAX_CELLS
        return is_short and self.largest_message([USUAL_NAME] * members, RESERVE).weight <= MAX_BYTES

    def has_room(self, decision: Decision, *, newcomer: str | None = None) -> bool:
        """Whether the run can continue with a decision. `newcomer`: name of a participant that it gives a stage."""
        names = [member.name for member in decision.members] + ([] if newcomer is None else [newcomer])
        entries = sum(len(getattr(decision, name)) for name in ROSTER)
        if entries > (MAX_REMEMBERED if newcomer is None else MAX_FOR_NEWCOMERS):
            return False
        return self.largest_message((len(name.encode()) for name in names), RESERVE).weight <= MAX_BYTES
