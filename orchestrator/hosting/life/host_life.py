"""The host's part in the life of a club, as a state machine. One object lasts for one run, and the wait before it."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from enum import Enum, auto

from orchestrator.hosting.folder.stored_state import StoredState
from orchestrator.hosting.formats.notice import Notice
from orchestrator.hosting.life import events as life
from orchestrator.hosting.life.goals import Goal, HostRequest, Refusal, Resume, next_goal
from orchestrator.planning.offers import Shortfall
from orchestrator.telemetry.incidents.incident import names

TELL_S = 10.0
"""The time that the founders have to fetch their notice. Whoever misses it gets it from the host's run, later."""
RETURN_S = 30.0
"""After the first guest, the other members of the last run have this time to come, and so to be founders of the next.
Only its founders can serve the result of a training while the host is off."""
INSPECT_S = 5.0
"""The time between two looks at the folder, for a new charter or for a manifest that the host lacks."""
FORKED = (
    "A member has a training of this club that this machine does not know, and this machine has one that the member "
    "does not know. Nothing is deleted, and that member stays out. To go on with hers, restore a later backup here."
)


class State(Enum):
    """What the host waits for."""

    INSPECTING = auto()
    """What her folder says."""
    DRAFTING = auto()
    """The config of the next run."""
    GATHERING = auto()
    """Enough machines."""
    TELLING = auto()
    """That the founders fetch their notice."""
    RUNNING = auto()
    """The end of her run."""
    STOPPING = auto()
    """The end of a run that she has stopped, because the club is in another one."""
    ENDED = auto()


class HostLife:
    """Decides what the host's machine does. The first event has to be `Inspected`.

    Args:
        wish: what the command asks for.
    """

    def __init__(self, wish: HostRequest) -> None:
        self.state = State.INSPECTING
        self._wish = wish
        self._standing = StoredState()
        self._notice: Notice | None = None
        """The one that the lobby offers, or whose run is under way."""
        self._present: life.Present = {}
        self._lack: Shortfall | None = None
        self._awaited: Mapping[str, str] = {}
        """The members of the last run, by peer id, until `RETURN_S` has passed."""
        self._untold: set[str] = set()
        self._due_at = math.inf
        """The end of `RETURN_S` or `TELL_S`, or the time of the next look at the folder."""
        self._adopted: life.Keep | None = None
        """The notice to store once the run has ended. Until then the participant must keep handing out the old one."""
        self._shown: life.Corrected | None = None
        """A member's notice, or her report of a failure, that waits for the next look at the folder."""
        self._is_provisional = False
        """See `Resume`."""
        self._has_warned = False

    def handle(self, now: float, event: life.Event) -> list[life.Effect]:
        """Return the effects of an event, which have to be carried out in their order."""
        match self.state, event:
            case State.INSPECTING, life.Inspected(standing):
                return self._begin(now, standing)
            case State.DRAFTING, life.Drafted(notice):
                return self._open_lobby(notice)
            case State.GATHERING, life.Arrivals(present):
                return self._arrived(now, present)
            case State.GATHERING, life.Planned(outcome):
                return self._planned(now, outcome)
            case State.GATHERING, life.Tick() if self._awaited and now >= self._due_at:
                self._awaited = {}
                return [life.Plan(self._present)]
            case State.GATHERING, life.Tick():
                return [life.ShowLobby(self._present, self._lack)] if self._lack else []
            case State.TELLING, life.Told(peer_id):
                self._untold.discard(peer_id)
            case State.TELLING, life.Tick() if not self._untold or now >= self._due_at:
                return [life.CloseLobby(), *self._run(now)]
            case ((State.GATHERING | State.TELLING), life.Corrected() as shown):
                return self._corrected(shown)
            case State.RUNNING, life.Corrected() as shown:  # the run may have made its first decision since
                self._shown = shown
                return [life.Inspect()]
            case State.RUNNING, life.Tick() if now >= self._due_at:
                self._due_at = now + INSPECT_S
                return [life.Inspect()]
            case State.RUNNING, life.Inspected(standing):
                self._standing = standing
                if self._shown is not None:
                    return self._corrected(self._shown)
                if self._needs_another_run(standing):
                    self.state = State.STOPPING
                    return [life.StopRun()]
            case State.STOPPING, life.Tick():  # a run that was still starting may have missed `StopRun`
                return [life.StopRun()]
            case ((State.RUNNING | State.STOPPING), life.RunEnded() as end):
                return self._ended(end)
        return []

    def _begin(self, now: float, standing: StoredState) -> list[life.Effect]:
        self._standing = standing
        goal = next_goal(standing, self._wish)
        if isinstance(goal, Refusal):
            self.state = State.ENDED
            return [life.Refuse(goal.reason)]
        notes: list[life.Effect] = [life.Say(goal.note)] if goal.note else []
        if isinstance(goal, Resume):
            self._notice = standing.notice
            self._is_provisional = goal.is_provisional
            return [*notes, *self._run(now)]
        self.state = State.DRAFTING
        return [*notes, life.Draft(goal)]

    def _needs_another_run(self, standing: StoredState) -> bool:
        """Whether the run has to end now: for a new charter, or because a provisional run has fetched what it was for.

        A new charter waits for the end of a training, unless it names another host.
        """
        assert self._notice is not None
        is_amended = len(standing.charters) > len(self._notice.charters)
        if standing.has_new_host or (is_amended and self._notice.serves):
            return True
        return self._is_provisional and isinstance(next_goal(standing, self._wish), Goal)

    def _run(self, now: float) -> list[life.Effect]:
        assert self._notice is not None
        self.state = State.RUNNING
        self._due_at = now + INSPECT_S
        return [life.StartRun(self._notice)]

    def _open_lobby(self, draft: Notice) -> list[life.Effect]:
        self.state = State.GATHERING
        self._notice = draft
        self._lack = None
        self._awaited = {} if draft.is_first else self._standing.members
        self._due_at = math.inf
        stored = self._standing.notice
        # The notice of the last run stays until the next one is founded, so a gathering can be given up.
        first: list[life.Effect] = [] if stored is not None and stored.founders else [life.Keep(draft)]
        return [*first, life.Publish(draft)]

    def _arrived(self, now: float, present: life.Present) -> list[life.Effect]:
        self._present = present
        missing = sorted(name for peer, name in self._awaited.items() if peer not in present)
        if not (present and missing):
            return [life.Plan(present)]
        self._due_at = min(self._due_at, now + RETURN_S)
        share_present = 1 - len(missing) / (1 + len(self._awaited))
        return self._planned(now, Shortfall(share_present, f"{names(missing)} may still come."))

    def _planned(self, now: float, outcome: Notice | Shortfall) -> list[life.Effect]:
        assert self._notice is not None
        if isinstance(outcome, Shortfall):
            self._lack = outcome
            self._notice = replace(self._notice, missing=outcome.sentence)
            return [life.Publish(self._notice), life.ShowLobby(self._present, outcome)]
        self.state = State.TELLING
        self._notice = outcome
        self._standing = StoredState(outcome)
        self._untold = {one.peer_id for one in outcome.founders[1:]}  # the first one is the host
        self._due_at = now + TELL_S
        return [life.Keep(outcome), life.Publish(outcome), life.ShowLobby(self._present, None)]

    def _corrected(self, shown: life.Corrected) -> list[life.Effect]:
        """Adopt a member's notice if this machine has missed something, and would itself lose nothing by that."""
        own = self._notice
        assert own is not None
        self._shown = None
        if shown.failure and shown.notice == own:
            return self._cut_again(shown)
        is_ahead = shown.notice.number >= own.number and shown.notice != own
        if not is_ahead and own.continues(shown.notice, has_decided=shown.has_decided):
            return []
        stored = self._standing.notice
        if stored is not None and not shown.notice.continues(stored, has_decided=self._standing.has_decided):
            if self._has_warned or not shown.has_decided:
                return []
            self._has_warned = True
            return [life.Say(FORKED)]
        keep = life.Keep(shown.notice, shown.signed, has_begun=shown.has_decided)
        note = life.Say("The club has gone on since this machine's folder was saved. This machine catches up.")
        if self.state is State.RUNNING:
            self.state = State.STOPPING
            self._adopted = keep
            return [note, life.StopRun()]
        self.state = State.INSPECTING
        return [note, life.CloseLobby(), keep, life.Inspect()]

    def _cut_again(self, shown: life.Corrected) -> list[life.Effect]:
        """Give up the start of the first training for a founder who has failed. The command then gathers anew."""
        names = [one.name for one in shown.notice.founders if one.peer_id == shown.peer_id]
        if self.state is not State.RUNNING or self._standing.has_begun or not (names and shown.notice.is_first):
            return []
        self.state = State.STOPPING
        reason = shown.failure.rstrip(".")
        return [life.Say(f"{names[0]} could not start: {reason}. The stages are cut again."), life.StopRun()]

    def _ended(self, end: life.RunEnded) -> list[life.Effect]:
        assert self._notice is not None
        restarts = self.state is State.STOPPING
        self.state = State.ENDED
        effects: list[life.Effect] = []
        if end.outcome == "finished":
            effects.append(life.MarkFinished(self._notice))
            restarts = True
        if end.damaged and self._notice.serves:
            effects.append(life.MarkDamaged(end.damaged))
            restarts = True
        if self._adopted is not None:
            effects.append(self._adopted)
        return [*effects, life.End(restarts and not end.is_interrupted)]
