"""The host's part in the life of a club, as a state machine. One object lasts for one run, and the wait before it."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from enum import Enum, auto

from orchestrator.club.folder.stored_state import StoredState
from orchestrator.club.formats.notice import Notice
from orchestrator.club.life import events as life
from orchestrator.club.life.goals import Goal, HostRequest, NoRoom, Refusal, Resume, needs_new_run, next_goal
from orchestrator.planning.offers import Shortfall
from orchestrator.telemetry.incidents.incident import names
from orchestrator.tickets.joining.role import RunEnded

TELL_S = 10.0
"""The time that the founders have to fetch their notice. Whoever misses it gets it from the host's run, later."""
RETURN_S = 30.0
"""After the first guest, the other members of the last run have this time to come, and so to be founders of the next.
Only its founders can serve the result of a training run while the host is off."""
INSPECT_S = 5.0
"""The time between two looks at the folder, for a new charter or for a manifest that the host lacks."""
SILENT_S = 60.0
"""A run's first decision needs every founder. If others have called for this long and one has not, it has gone."""
FORKED = (
    "A member has a training run of this club that this machine does not know, and this machine has one that the "
    "member does not know. Nothing is deleted, and that member stays out. To continue the member's run, restore a "
    "later backup here."
)


class State(Enum):
    """What the host waits for."""

    INSPECTING = auto()
    """What this machine's folder says."""
    DRAFTING = auto()
    """The config of the next run."""
    GATHERING = auto()
    """Enough machines."""
    PROPOSING = auto()
    """The log's entry for the host's notice, which the trustees' programs order."""
    TELLING = auto()
    """The founders, who have to fetch their notice."""
    RUNNING = auto()
    """The end of this machine's run."""
    STOPPING = auto()
    """The end of a run that this machine has stopped, because the club is in another one."""
    ENDED = auto()


class HostLife:
    """Decides what the host's machine does: resume the stored run, or gather people and propose the next one.

    It is a state machine without files, sockets or clocks, for one run and the wait before it. `HostCommand` drives it
    through a `LifeDriver`. The first event has to be `Inspected`, and `Tick`s have to follow. Effects are carried out
    in their order, because a notice is stored before it is published. An event that does not fit the state is ignored.

    Apart from the founding, a new run starts only once the club's log has its notice. A request that cannot be met ends
    with the effect `Refuse`, and a run with `End`, which says whether the command starts again.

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
        """A member's notice, or its report of a failure, that waits for the next look at the folder."""
        self.is_provisional = False
        """See `Resume`."""
        self._has_warned = False
        self._draft: Notice | None = None
        self._proposed: set[tuple[int, str]] = set()
        """The runs that the host has proposed since the log's last entry."""
        self._heard_at: dict[str, float] = {}
        """When each member has last called the host's participant."""
        self._calls_since = math.inf

    def handle(self, now: float, event: life.Event) -> list[life.Effect]:
        """Return the effects of an event, which have to be carried out in their order."""
        match self.state, event:
            case State.INSPECTING, life.Inspected(standing):
                return self._begin(now, standing)
            case State.DRAFTING, life.Drafted(notice):
                return self._open_lobby(now, notice)
            case ((State.GATHERING | State.PROPOSING), life.Arrivals(present)):
                return self._arrived(now, present)
            case ((State.GATHERING | State.PROPOSING), life.Planned(outcome)):
                return self._planned(now, outcome)
            case ((State.GATHERING | State.PROPOSING), life.Tick(entry=entry)) if entry != self._standing.entry:
                return [life.Inspect()]
            case ((State.GATHERING | State.PROPOSING), life.Inspected(standing)):
                return self._inspected_in_lobby(now, standing)
            case State.GATHERING, life.Tick() if self._awaited and now >= self._due_at:
                self._awaited = {}
                return self._plan()
            case ((State.GATHERING | State.PROPOSING), life.Tick()):
                return [life.ShowLobby(self._present, self._lack)] if self._lack else []
            case State.TELLING, life.Told(peer_id):
                self._untold.discard(peer_id)
            case State.TELLING, life.Tick() if not self._untold or now >= self._due_at:
                return [life.CloseLobby(), *self._run(now)]
            case ((State.GATHERING | State.PROPOSING | State.TELLING), life.Corrected() as shown):
                return self._corrected(shown)
            case State.RUNNING, life.Corrected() as shown:  # the run may have made its first decision since
                self._shown = shown
                return [life.Inspect()]
            case State.RUNNING, life.Heard(peer_ids):
                self._calls_since = min(self._calls_since, now)
                self._heard_at |= dict.fromkeys(peer_ids, now)
            case State.RUNNING, life.Tick(entry=entry) if now >= self._due_at or entry > self._standing.entry:
                self._due_at = now + INSPECT_S
                return [life.Inspect()]
            case State.RUNNING, life.Inspected(standing):
                self._standing = standing
                if self._shown is not None:
                    return self._corrected(self._shown)
                if self._needs_another_run(standing):
                    self.state = State.STOPPING
                    return [life.StopRun()]
                return self._give_up_if_silent(now)
            case State.STOPPING, life.Tick():  # a run that was still starting may have missed `StopRun`
                return [life.StopRun()]
            case ((State.RUNNING | State.STOPPING), RunEnded() as end):
                return self._ended(end)
        return []

    def _begin(self, now: float, standing: StoredState) -> list[life.Effect]:
        self._standing = standing
        goal = next_goal(standing, self._wish)
        if isinstance(goal, Refusal):
            self.state = State.ENDED
            return [life.Refuse(goal.reason)]
        notes: list[life.Effect] = [life.Say(goal.note)] if goal.note else []
        if self._would_only_serve(goal):
            self.state = State.ENDED
            return [*notes * self._wish.continues, life.EndJob()]
        if isinstance(goal, Resume):
            self._notice = standing.notice
            self.is_provisional = goal.is_provisional
            return [*notes, *[life.CloseLobby()] * (self._draft is not None), *self._prepared(), *self._run(now)]
        self.state = State.DRAFTING
        return [*notes * (self._draft is None), life.Draft(goal)]

    def _would_only_serve(self, goal: Goal | Resume) -> bool:
        """Whether this is a job that starts after the last step, and has asked neither to train on nor to serve."""
        wish = self._wish
        standing = self._standing
        is_over = standing.has_finished and not (standing.misses_last_decision or standing.has_new_host)
        if not (wish.ends_with_training and is_over) or wish.serves:
            return False
        return goal.in_training is None if isinstance(goal, Goal) else not wish.continues

    def _prepared(self) -> list[life.Effect]:
        """Return what makes the folder ready for the run that the log has."""
        notice = self._standing.notice
        return [life.Keep(notice, self._standing.unprepared)] if notice and self._standing.unprepared else []

    def _needs_another_run(self, standing: StoredState) -> bool:
        """Whether the run has to end now: the log asks for another, or a provisional one has what it was for."""
        assert self._notice is not None
        if (standing.notice is not None and standing.notice.run != self._notice.run) or needs_new_run(standing):
            return True
        return self.is_provisional and isinstance(next_goal(standing, self._wish), Goal)

    def _give_up_if_silent(self, now: float) -> list[life.Effect]:
        """Give up a start that lacks a founder for good.

        A barred founder counts as silent although its command still calls for the mail, since it will never vote. The
        wait is the same for it: a host with an old backup needs that time to learn that the run has long begun.
        """
        assert self._notice is not None
        labs = self._notice.labs
        if self._notice.is_founded_in_advance or (labs is not None and labs.cuts):  # a silent lab is in its queue
            return []
        silent = [
            founder.name
            for founder in self._notice.founders[1:]
            if self._heard_at.get(founder.peer_id, -math.inf) < now - SILENT_S
            or self._standing.is_barred(founder.peer_id, founder.name)
        ]
        last_call = max(self._heard_at.values(), default=-math.inf)
        if last_call < now - SILENT_S / 2:  # this machine itself may be cut off
            self._calls_since = math.inf
        if self._standing.has_decided or not silent or now < self._calls_since + SILENT_S:
            return []
        self.state = State.STOPPING
        note = life.Say(f"{names(silent)} has gone before the run could begin. The others are gathered again.")
        return [note, life.MarkGivenUp(self._notice), life.StopRun()]

    def _run(self, now: float) -> list[life.Effect]:
        assert self._notice is not None
        self.state = State.RUNNING
        self._due_at = now + INSPECT_S
        return [life.StartRun(self._notice)]

    def _open_lobby(self, now: float, draft: Notice) -> list[life.Effect]:
        self.state = State.GATHERING
        if self._draft is None:
            charter = self._standing.charters[-1:]
            staying = {
                peer: name
                for peer, name in self._standing.members.items()
                if not any(one.has_removed(peer, name) for one in charter)
            }
            self._awaited = {} if draft.is_first else staying
            self._due_at = math.inf
        self._notice = draft
        self._draft = draft
        self._lack = None
        stored = self._standing.notice
        # The notice of the last run stays until the next one is founded, so a gathering can be given up.
        first: list[life.Effect] = [] if stored is not None and stored.founders else [life.Keep(draft)]
        return [*first, life.Publish(draft), *(self._arrived(now, self._present) if self._present else ())]

    def _arrived(self, now: float, present: life.Present) -> list[life.Effect]:
        self._present = present
        missing = sorted(name for peer, name in self._awaited.items() if peer not in present)
        if not (present and missing):
            return self._plan()
        self._due_at = min(self._due_at, now + RETURN_S)
        share_present = 1 - len(missing) / (1 + len(self._awaited))
        return self._planned(now, Shortfall(share_present, f"{names(missing)} may still come."))

    def _plan(self) -> list[life.Effect]:
        """Guests bring their mail before they apply. It may show a later end of a training run than the draft has."""
        assert self._draft is not None
        return [life.Plan(self._present) if self._draft.version == 1 else life.Inspect()]

    def _inspected_in_lobby(self, now: float, standing: StoredState) -> list[life.Effect]:
        before = self._standing
        if standing.notice is not None and standing.notice.run in self._proposed:
            self._standing = standing
            return self._tell(now, standing.notice, self._prepared())
        if (standing.entry, standing.versions) != (before.entry, before.versions):
            self._proposed.clear()
            return self._begin(now, standing)
        self._standing = standing
        return [life.Plan(self._present)]

    def _planned(self, now: float, outcome: Notice | Shortfall) -> list[life.Effect]:
        if isinstance(outcome, NoRoom):
            self._wish = replace(self._wish, continues=False, start=0)
            return [life.Say(outcome.sentence), *self._begin(now, self._standing)]
        if isinstance(outcome, Shortfall):
            self.state = State.GATHERING
            return self._wait(outcome)
        if outcome.version == 1:  # the founding, which comes before the log
            self._standing = StoredState(outcome)
            return self._tell(now, outcome, [life.Keep(outcome)])
        self.state = State.PROPOSING
        self._proposed.add(outcome.run)
        quorum = self._standing.charters[-1].quorum
        return [life.Propose(outcome), *self._wait(Shortfall(1.0, f"The run begins once {quorum} trustees are on."))]

    def _wait(self, lack: Shortfall) -> list[life.Effect]:
        assert self._draft is not None
        self._lack = lack
        self._notice = replace(self._draft, missing=lack.sentence)
        return [life.Publish(self._notice), life.ShowLobby(self._present, lack)]

    def _tell(self, now: float, notice: Notice, keep: list[life.Effect]) -> list[life.Effect]:
        self.state = State.TELLING
        self._notice = notice
        self._untold = {one.peer_id for one in notice.founders[1:]}  # the first one is the host
        self._due_at = now + TELL_S
        return [*keep, life.Publish(notice), life.ShowLobby(self._present, None)]

    def _corrected(self, shown: life.Corrected) -> list[life.Effect]:
        """Before the log has begun, adopt a member's notice if this machine has missed something and loses nothing."""
        own = self._notice
        assert own is not None
        self._shown = None
        if self._standing.entry or shown.notice.version > 1:
            return []
        if shown.failure and shown.notice == own:
            return self._cut_again(shown)
        own = own if own.version == 1 else self._standing.notice or own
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
        self._draft = None
        self._present = {}
        return [note, life.CloseLobby(), keep, life.Inspect()]

    def _cut_again(self, shown: life.Corrected) -> list[life.Effect]:
        """Give up the start of the first training for a founder who has failed. The command then gathers anew."""
        names = [one.name for one in shown.notice.founders if one.peer_id == shown.peer_id]
        if self.state is not State.RUNNING or self._standing.has_begun or not (names and shown.notice.is_first):
            return []
        if shown.notice.is_founded_in_advance:  # the lab's next job may fit its seat
            return []
        self.state = State.STOPPING
        reason = shown.failure.rstrip(".")
        return [life.Say(f"{names[0]} could not start: {reason}. The stages are cut again."), life.StopRun()]

    def _ended(self, end: RunEnded) -> list[life.Effect]:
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
