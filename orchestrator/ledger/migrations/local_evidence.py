"""Up to version 0.4, the results of later local steps could convict a member, too.

Such evidence is signed and cannot be converted. So it still counts in a decision that a quorum has signed.
"""

from __future__ import annotations

from actors.steps.consensus.evidence import SignedAnswer, TwinFinding
from actors.steps.shared.verdict import difference

STEPS_APART = 2
"""A twin's inner steps may differ from the member's by this many, and a quarter."""

# These distances count with any inner steps: opposite directions, and a factor of 50 in size.
OPPOSITE = (1.8, 2.1)
ABSURD = 7.0


def were_comparable(answer: SignedAnswer, finding: TwinFinding) -> bool:
    """Whether member and twin had taken about as many inner steps, or differ by more than inner steps explain."""
    apart = difference(answer, finding)
    is_near = abs(finding.inner_steps - answer.inner_steps) <= STEPS_APART + answer.inner_steps // 4
    return is_near or OPPOSITE[0] < apart < OPPOSITE[1] or apart > ABSURD
