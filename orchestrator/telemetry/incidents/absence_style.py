"""How the terminal and the pages show that a participant is absent. An extension may supply another way.

In a cluster, an absent participant is a fault. In a club, whose members switch their machines off, it is normal. The
displays ask an `AbsenceStyle` for their words and warnings, so that they need not know the kind of run. The base class
is the cluster's style, and most of its methods add nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from actors.interface.status import Event, MeshStatus
from orchestrator.telemetry.format.states import STATES
from orchestrator.telemetry.incidents.run_history import RunHistory
from sharding.extensions import Hook

type TakeEvent = Callable[[float, Event], bool]
"""Takes an event with its time. Returns True if it has dealt with the event, which the incident log then skips."""


class AbsenceStyle:
    """The default style: an absent participant is lost, like a cluster's node, and is shown as a fault."""

    warns_of_lost_voters = True
    """Whether the status lists the voters that cannot be reached. One more loss may then pause the run."""
    counts_pauses = True
    """Whether the time in which the run stands still lowers its throughput. Its machines are paid for meanwhile."""
    narrates_waits = False
    """Whether a log repeats for whom the run waits. The incident that has caused the wait says so already."""
    grace_s = 0.0
    """For how long after a start or a departure nobody is called missing."""
    hidden_events: tuple[str, ...] = ()
    """The names of the events that are too usual to be shown without `--verbose`."""
    wait_note = ""
    """The sentence that follows on a page's banner which says for whom the run waits."""

    def look_of(self, state: str) -> tuple[str, str, str]:
        """Return the word, the symbol and the colour of a participant's state."""
        symbol, colour = STATES.get(state, ("?", "white"))
        return state, symbol, colour

    def absentees(self, states: Mapping[str, int]) -> list[str]:
        """Return phrases such as `2 lost`, given how many participants are in each state."""
        words = {"dead": "lost", "left": "left"}
        return [f"{states[state]} {word}" for state, word in words.items() if states.get(state)]

    def expected_wait(self, status: MeshStatus) -> str:
        """Return for whom the run waits, if that is no fault. It is shown in place of alarms."""
        return ""

    def wait_hint(self, status: MeshStatus) -> str:
        """Return a clause on why those who are awaited may be unable to come."""
        return ""

    def risk(self, status: MeshStatus) -> str:
        """Return a warning if the next absence could keep the others apart."""
        return ""

    def without_usual_signs(self, status: MeshStatus) -> MeshStatus:
        """Return a status without the events and figures that only repeat that somebody is absent."""
        return status

    def narrator(self, history: RunHistory) -> TakeEvent:
        """Return a function that sees each event before the incident log does, and may report an absence itself."""
        return lambda at, event: False


_BY_STATUS: Hook[Callable[[MeshStatus], AbsenceStyle | None]] = Hook("orchestrator", "telemetry_hooks", "status_style")
_BY_SETTINGS: Hook[Callable[[Mapping[str, Any]], AbsenceStyle | None]] = Hook(
    "orchestrator", "telemetry_hooks", "settings_style"
)


def absences_in(status: MeshStatus) -> AbsenceStyle:
    """Return the style of the run that has this status."""
    return next(filter(None, (style(status) for style in _BY_STATUS.all())), AbsenceStyle())


def absences_under(settings: Mapping[str, Any]) -> AbsenceStyle:
    """Return the style of a run with these settings, as its report stores them."""
    return next(filter(None, (style(settings) for style in _BY_SETTINGS.all())), AbsenceStyle())
