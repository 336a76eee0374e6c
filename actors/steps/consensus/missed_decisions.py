"""Builds the answer to a participant that has missed decisions, for example after a restart. Pure functions.

What does not fit into one page is sent in several, each when it is asked for:

1. The first answer has the newest decision, and says that it is abridged.
2. The participant asks again, and names the view that it knows.
3. It gets the oldest decisions that it lacks, checks and takes them, and asks for the next page.

Decisions that are no longer in memory come from the disk, in pages from the first answer on.
If the decisions that are kept do not lead on from its view, it gets the newest one, on which others have to agree.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from actors.steps.consensus.messages import Decided
from actors.steps.consensus.proof import DecisionProofs, ProvenDecision, leading

PAGE_BYTES = 256 << 10
"""The most bytes of an answer, unless a single decision is larger. Larger pages delay other control messages; smaller
ones cost round trips."""
LAST_CHANGES = 2
"""Changes of view in an abridged answer. They connect it with the answers of others, which are a moment older."""
STORED_PAGE = 32
"""The decisions in a page from the disk."""
History = Callable[[int], Iterable[ProvenDecision]]
"""Returns the consecutive decisions from a slot on, as far as this participant has them on its disk."""


def answer(
    proofs: DecisionProofs,
    newest: ProvenDecision,
    slot: int,
    view_number: int | None = None,
    history: History = lambda slot: (),
) -> Decided:
    """Return the answer for a participant that knows the decision of `slot`. `view_number`: see `DecisionRequest`."""
    missed = (*proofs.between(slot, newest.decision.slot), newest)
    if view_number is not None and view_number < 0:  # a newcomer needs no records
        missed = (*_changes(missed[:-1]), newest)
    elif slot > 0 and len(missed) < newest.decision.slot - slot:  # some are no longer in memory
        # The page begins with the decision that the participant has, from whose roster the others follow.
        page = leading(islice(history(slot), STORED_PAGE), PAGE_BYTES)
        if len(page) > 1:
            continues = page[-1].decision.slot < newest.decision.slot
            return Decided(page[-1].decision, page[-1].proof, page[:-1], continues=continues)
    # Send the oldest missed decisions if they are all, or if the participant has asked for pages and can verify them.
    page = leading(missed, PAGE_BYTES)
    if len(page) == len(missed) or (view_number is not None and _leads_on(missed, slot, view_number)):
        return Decided(page[-1].decision, page[-1].proof, page[:-1], continues=len(page) < len(missed))
    # Otherwise send the newest decision, with the last changes of view before it, the oldest first.
    last = leading((newest, *reversed(_changes(missed[:-1])[-LAST_CHANGES:])), PAGE_BYTES)
    return Decided(newest.decision, newest.proof, last[:0:-1], abridged=view_number is None)


def _changes(decisions: Iterable[ProvenDecision]) -> list[ProvenDecision]:
    return [proven for proven in decisions if proven.changes_view]


def _leads_on(missed: Sequence[ProvenDecision], slot: int, view_number: int) -> bool:
    """Whether a participant can check each of these decisions with the one before."""
    if view_number < 0:
        if missed[0].decision.slot != slot + 1:
            return False
        view_number = missed[0].proof.view_number
    before = (view_number, *(proven.decision.view_number for proven in missed))
    return all(proven.proof.view_number == number for proven, number in zip(missed, before, strict=False))
