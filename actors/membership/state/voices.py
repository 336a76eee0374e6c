"""How far members are believed when they declare others dead.

A *verdict* is a signed statement that a member, its *subject*, is dead. A faulty *accuser* could remove healthy members
with verdicts, so each member has a *voice*: a trust score that halves with every disproved verdict and recovers with
time. `FailureDetector` probes for itself before it believes a member with a low voice.

A verdict is disproved by two others together: its subject, whose process goes on and publishes a higher incarnation,
and a third member, who signs that the subject answered it while it was supposed to be silent. Neither alone is enough:
a process that was paused goes on, too, and a single liar could sign that anybody answered.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field

from actors.membership.state.statements import AnswerStatement, FailureStatement

RECOVERY_S = 300.0
"""Seconds in which one halving of a voice is undone. With less, a liar is soon believed again; with more, a member with
a bad connection is doubted for longer."""
MIN_VOICE = 0.5
"""Below this, others check what a member says before they act on it. One mistake does not suffice."""
MAX_VERDICTS = 1024
"""Verdicts that are remembered; the oldest is forgotten first."""

Subject = tuple[str, int]
"""A member and its incarnation."""


@dataclass
class _Case:
    """What is known of one incarnation that somebody declared dead."""

    accuser: str = ""
    refuted: bool = False
    witnesses: set[str] = field(default_factory=set)
    """Members that signed that it answered them."""


class Voices:
    """The voice of each member: 1 if no verdict of it was disproved lately, and half of that for each that was."""

    def __init__(self) -> None:
        self._cases: OrderedDict[Subject, _Case] = OrderedDict()
        self._lost: dict[str, tuple[float, float]] = {}
        """Member -> (halvings of its voice, when they were computed)."""

    def of(self, member: str, now: float) -> float:
        """Return a member's voice, between 0 and 1."""
        return float(2.0 ** -self._halvings(member, now))

    def doubted(self, member: str, now: float) -> bool:
        """Whether others check what this member says before they act on it."""
        return member in self._lost and self.of(member, now) < MIN_VOICE

    def knows(self, subject: str, incarnation: int) -> bool:
        """Whether anything is known of a verdict about this incarnation."""
        return (subject, incarnation) in self._cases

    def witnesses(self, subject: str, incarnation: int) -> int:
        """Return how many members signed that the subject answered them."""
        case = self._cases.get((subject, incarnation))
        return len(case.witnesses) if case is not None else 0

    def answered(self, statement: AnswerStatement, now: float) -> str | None:
        """Record a witness that the subject has answered. Return the accuser if this disproves its verdict."""
        case = self._case(statement.subject, statement.incarnation)
        case.witnesses.add(statement.reporter)
        return self._judge(case, now)

    def refuted(self, verdict: FailureStatement, now: float) -> str | None:
        """Record that a verdict's subject published a higher incarnation. Return the accuser if that disproves it."""
        case = self._case(verdict.subject, verdict.incarnation)
        case.accuser = verdict.reporter
        case.refuted = True
        return self._judge(case, now)

    def _case(self, subject: str, incarnation: int) -> _Case:
        case = self._cases.setdefault((subject, incarnation), _Case())
        if len(self._cases) > MAX_VERDICTS:
            self._cases.popitem(last=False)
        return case

    def _judge(self, case: _Case, now: float) -> str | None:
        """Halve the accuser's voice and return the accuser, if the verdict is refuted and has another witness."""
        if not case.refuted or not case.witnesses - {case.accuser}:
            return None
        accuser = case.accuser
        case.refuted = False  # so that each verdict counts once
        self._lost[accuser] = self._halvings(accuser, now) + 1, now
        return accuser

    def _halvings(self, member: str, now: float) -> float:
        halvings, since = self._lost.get(member, (0.0, now))
        return max(0.0, halvings - (now - since) / RECOVERY_S)
