"""How long a suspicion lasts before the member is declared dead.

A member is *suspected* once a probe of it has failed. Each further member whose probe fails is a *confirmation*.
`FailureDetector` keeps one `Suspicion` for each suspect, and asks for its `duration` whenever the evidence changes.

Lifeguard's rule: the time shrinks from a maximum to a minimum with the logarithm of the confirmations. It differs from
memberlist in two points. Only a member whose own probe failed declares a death, after one more ping; so the minimum
need not grow with the mesh. And the time is shorter when the suspect's machine refused the connections of all
reporters.
"""

from __future__ import annotations

import math

from actors.membership.state.profile import MembershipProfile
from actors.membership.state.statements import Evidence, FailureStatement


def suspicion_time(profile: MembershipProfile, reporters: int, refused: int, others: int) -> float:
    """Seconds from the first report to the death.

    Args:
        profile: timing.
        reporters: members that suspect the subject, at least 1.
        refused: how many of them had their connection refused by the subject's machine.
        others: members that could confirm: all but the subject and the first reporter.
    """
    needed = min(profile.confirmations, max(0, others))
    if refused > needed:
        return profile.refused_suspicion_s
    if needed == 0:
        return profile.suspicion_s
    # The share grows from 0 without a confirmation to 1 with all that are needed. The time falls accordingly, from
    # `max_suspicion_factor * suspicion_s` to `suspicion_s`.
    share = math.log(min(reporters - 1, needed) + 1) / math.log(needed + 1)
    return profile.suspicion_s * (profile.max_suspicion_factor - share * (profile.max_suspicion_factor - 1))


class Suspicion:
    """What this member knows about the suspicion of another one."""

    __slots__ = (
        "confirmed_locally",
        "deadline",
        "hinted",
        "incarnation",
        "is_node_silent",
        "last_ping_sent",
        "reporters",
        "since",
        "statement",
        "subject_informed_at",
    )

    def __init__(self, statement: FailureStatement, now: float) -> None:
        self.statement = statement
        self.incarnation = statement.incarnation
        self.reporters: dict[str, Evidence] = {}
        """Members that suspect the subject."""
        self.since = now
        self.deadline = math.inf
        self.confirmed_locally = False
        """This member's own probe failed."""
        self.last_ping_sent = False
        """The ping before the deadline was sent."""
        self.hinted = False
        """A broken link or another part of the participant supports the suspicion; counts as one confirmation."""
        self.is_node_silent = False
        """The driver reaches no process on the subject's node (`NodeSilent`). Counts like a refused connection."""
        self.subject_informed_at = -math.inf
        """When the subject last got the statement to refute."""

    def add(self, reporter: str, evidence: Evidence) -> bool:
        """Add a reporter. Returns False if it has already reported this evidence, or stronger evidence."""
        if self.reporters.get(reporter) in (evidence, Evidence.REFUSED):
            return False
        self.reporters[reporter] = evidence
        return True

    def duration(self, profile: MembershipProfile, others: int) -> float:
        """Seconds from `since` to the death, with the confirmations so far."""
        if self.is_node_silent:
            return profile.refused_suspicion_s
        refused = sum(evidence is Evidence.REFUSED for evidence in self.reporters.values())
        reporters = max(1, len(self.reporters))
        if self.hinted:
            reporters += 1
        return suspicion_time(profile, reporters, refused, others)
