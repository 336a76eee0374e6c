"""An incident: something that happened in a run, whoever has reported it.

An *event* is what one participant reports. An incident merges all events about one thing, such as a lost node, into one
sentence for the user. It *ends* when that thing is over, and is *settled* when its sentence is final. It is *told*,
which means shown in the terminal, once it is settled. A problem that lasts is also told while it goes on.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

from actors.run_events.base import Severity

MAX_NAMES = 4
"""The most names that a sentence lists."""
Change = Literal["lost", "left", "joined"]


@dataclass
class Incident:
    """Something that has happened in a run.

    It begins, and ends at once or later. Subclasses write the sentence from what is known of it.
    """

    began: float
    """Unix time in seconds, as all times here."""
    severity: Severity
    participant: str = ""
    """The participant's name; empty if the incident is about the whole run or several participants."""
    ended: float | None = None
    """When the incident has ended; None while it goes on."""
    is_settled: bool = False
    """Whether the incident's sentence does not change any more."""
    cut_short: bool = False
    """Whether the run has ended before the incident did."""
    told: int = 0
    """How far the user has been told: 0 not at all, 1 while it went on, 2 in its final form."""
    after_step: int | None = None
    """The number of steps that were committed at its `time`; None if this report has no earlier step."""
    change: Change | None = None
    """How it has changed who takes part."""
    traceback: str = ""
    """A traceback or stacks, which follow the sentence."""
    patience_s: ClassVar[float] = 30.0
    """An incident that lasts longer is told before it ends, too."""

    @property
    def sentence(self) -> str:
        """What happened, or what is happening."""
        raise NotImplementedError

    @property
    def time(self) -> float:
        """The moment of which the sentence speaks."""
        return self.began

    def is_news(self, now: float) -> bool:
        """Return whether the user should read it now, and count that as told."""
        lasts = self.severity is not Severity.INFO and now - self.began >= self.patience_s
        if self.is_settled:
            due = 2
        elif self.ended is None and lasts:
            due = 1
        else:
            due = 0
        is_news = due > self.told
        self.told = max(due, self.told)
        return is_news

    def to_dict(self) -> dict[str, Any]:
        """Return its entry in report.json."""
        return {
            "began": self.began,
            "ended": self.ended,
            "cut_short": self.cut_short,
            "time": self.time,
            "after_step": self.after_step,
            "change": self.change,
            "severity": str(self.severity),
            "participant": self.participant,
            "sentence": self.sentence,
            **({"traceback": self.traceback} if self.traceback else {}),
        }


@dataclass
class Notice(Incident):
    """Something that is told once, with the words of the first participant that reports it."""

    text: str = ""
    others: int = 0
    """The number of other participants that report the same."""
    repeats: int = 0

    @property
    def sentence(self) -> str:
        """The text, and how many others say the same."""
        others = f"; {self.others} more participants report the same" if self.others else ""
        return self.text + (others if self.others != 1 else "; another participant reports the same")


def about(seconds: float) -> str:
    """Return a duration as people say it: `7 s`, `3 min`, `2 h`."""
    if seconds < 1:
        return "less than a second"
    for limit, unit, size in ((120, "s", 1), (7200, "min", 60), (172800, "h", 3600)):
        if seconds < limit:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds / 86400:.0f} days"


def names(members: Sequence[str]) -> str:
    """Return names in a sentence: `ann, ben and 3 others`."""
    shown = list(members[:MAX_NAMES])
    more = len(members) - MAX_NAMES
    if more > 0:
        return f"{', '.join(shown)} and {more} other{'s' if more > 1 else ''}"
    return all_names(shown)


def all_names(members: Sequence[str]) -> str:
    """Return names in a sentence, however many they are: `ann, ben and cy`."""
    if len(members) < 2:
        return "".join(members)
    return f"{', '.join(members[:-1])} and {members[-1]}"
