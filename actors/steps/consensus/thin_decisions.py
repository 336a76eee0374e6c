"""Converts a decision to and from the thin form in which it travels and is stored. Pure functions.

A large run's decision is mostly its roster (members, assignments) and its details (each member's work). The *head* has
only their digests. `thinned` makes the thin form, and a receiver calls `roster_for` and then `restored`.

The thin form is the head, with the change of the roster, and with the details where they are needed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.details import DetailsReader
from actors.steps.consensus.roster import Roster, RosterChange, RosterError


class RosterUnknownError(LookupError):
    """A head names a roster that is not here, and its change does not lead to it from one that is."""

    def __init__(self, digest: bytes, nbytes: int) -> None:
        super().__init__(f"roster {digest.hex()[:16]} is not known")
        self.digest = digest
        self.nbytes = nbytes


def thinned(decision: Decision, change: RosterChange | None = None, *, details: bool) -> Decision:
    """Return the head of a decision, with a change that leads to its roster, and with its details if it has them."""
    head = decision.head
    assert head.thin is not None
    packed = decision.details.packed if details and decision.details is not None else b""
    return replace(head, thin=replace(head.thin, change=change, details=packed)) if change or packed else head


def roster_for(head: Decision, known: Callable[[bytes], Roster | None]) -> Roster:
    """Return the roster that a head names; `known` finds one by its digest. Raises RosterUnknownError, RosterError."""
    thin = head.thin
    assert thin is not None
    if thin.change is not None and (base := known(thin.change.base)) is not None:
        roster = base.changed(thin.change)
        if roster.digest != thin.roster:
            raise RosterError("a change leads to another roster than its decision names")
        return roster
    if (found := known(thin.roster)) is None:
        raise RosterUnknownError(thin.roster, thin.roster_bytes)
    return found


def restored(head: Decision, roster: Roster, reader: DetailsReader | None = None, *, check: bool = True) -> Decision:
    """Return the decision that a head stands for. Raises ValueError if its parts do not fit together.

    Args:
        head: from `thinned`.
        roster: the one that it names.
        reader: of the message's details.
        check: recompute the digest from the content. Pass False only if a quorum's signatures of the head are required,
            since each voter has then made this check. A head that brings details is always checked.
    """
    assert head.thin is not None
    if head.signed_whole:
        raise ValueError("a decision that is signed whole has no head")
    decision = head.with_roster(roster)
    if head.thin.details:
        decision = decision.with_details((reader or DetailsReader()).read(head.thin.details))
    elif not check:
        return decision.remember(head=head.head, digest=head.digest)
    if decision.digest != head.digest:
        raise ValueError("the parts of a decision are not those that its head names")
    return decision
