"""The decisions of vote files in format 5, and of ledgers in formats 2 to 4, whose fields were all signed at once.

Such a decision cannot be converted, because each member and each verifier checks those signatures again. So it gets a
mark when it is read, by which `Decision` keeps it whole and computes the digest that was signed.
"""

from __future__ import annotations

from dataclasses import replace

from actors.steps.consensus.decision import Decision

VOTE_FORMAT = 5


def marked_whole(stored: Decision) -> Decision:
    """Return a decision of such a file with its mark."""
    return replace(stored, signed_whole=True)


def as_stored_whole(decision: Decision) -> Decision | None:
    """Return a marked decision as its file had it; None for any other."""
    return replace(decision, signed_whole=False) if decision.signed_whole else None


def may_have_own_receipts(decision: Decision) -> bool:
    """Whether a receipt may cover only its signer's part. With a decision that is signed whole, it covers all work."""
    return not decision.signed_whole
