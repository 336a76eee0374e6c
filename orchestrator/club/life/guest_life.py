"""A guest's part in the life of a club, as a state machine. One object lasts for one run, and the wait before it."""

from __future__ import annotations

import math
from dataclasses import replace
from enum import Enum, auto

from orchestrator.club.folder.stored_state import StoredState
from orchestrator.club.formats.notice import Notice
from orchestrator.club.life import events as life
from orchestrator.tickets.joining.role import RunEnded

WATCH_S = 10.0
"""How often a guest polls the others for their notices (signed announcements of a run) while her run is stalled."""
SLOW_WATCH_S = 120.0
"""The same while it does. A host who is back with an old folder waits to be shown the newest notice."""
UNFINISHED_S = 60.0
"""If the others go on for this long with a training run that has ended here, this machine rejoins it to help them."""
LOBBY_S = 60.0
"""How long a guest waits for the new run's notice after the host has stopped taking applications (the lobby)."""
HOST_S = 45.0
"""The time that the host has to begin serving a training run that has ended. Then the members begin without it."""
REPORT_S = 120.0
"""For this long a founder who could not start tries to tell the host, whose participant may not listen yet."""
APPLY_S = 5.0
"""For this long, what the host says is missing may not count this machine yet."""
AFTER_END_S = 20.0
"""For this long, a job that starts after the last step looks for a host that gathers the labs for another run."""
FOLLOWS = "The club goes on with its next run. This machine follows by itself."
ORDER_S = 15.0
"""If the log has not committed the members' own serving run by then, they begin it anyway. Behind routers, they
reach each other only within a run."""
CUT_AGAIN = "The club cuts its stages again. Fix the cause and repeat this command to take part."
REMOVED = "the club has removed it. `tessera leave` ends this command"
OLD_FOLDER = "{host} offers a notice that lacks a training run which this machine knows, probably from an old backup."


class State(Enum):
    """What a guest waits for."""

    INSPECTING = auto()
    """What this machine's folder says."""
    ASKING = auto()
    """A notice whose run the guest can take part in."""
    RUNNING = auto()
    """The end of this machine's run."""
    STOPPING = auto()
    """The end of a run that this machine has stopped, because the club is in another one."""
    FAILED = auto()
    """Answers that show whether the guest's run has failed only because the club is in another one."""
    REPORTING = auto()
    """The host's call to gather people again, after the guest has told why it could not start."""
    ENDED = auto()


class GuestLife:
    """Decides what a guest's machine does: apply to the host, rejoin the stored run, or follow the club to a later one.

    It is a state machine without files, sockets or clocks, for one run and the wait before it. `GuestCommand` drives it
    through a `LifeDriver`. The first event has to be `Inspected`, `Tick`s have to follow, and each `Ask` needs its
    `Answered`. Effects are carried out in their order. An event that does not fit the state is ignored.

    Once the club has a log, only the log says which run there is; the one exception is the serving run that members
    begin while the host is off. Before that, it follows no notice that would lose a version of the stored one.

    Args:
        is_job: whether the command is a scheduler's job, which does not serve unless the club has chosen that.
        continues: whether such a job waits for the host's next run, if the stored training has ended.
        is_left_out: whether the stored run has a cut without this lab, which therefore cannot help it to end.
    """

    def __init__(self, *, is_job: bool = False, continues: bool = False, is_left_out: bool = False) -> None:
        self._is_job = is_job
        self._is_left_out = is_left_out
        self._continues = continues
        self._job_ends_at = math.inf
        self.state = State.INSPECTING
        self._standing = StoredState()
        self._is_asking = False
        self._draft: life.Answer | None = None
        """The host's notice to which this machine applies."""
        self._heard_since = math.inf
        """The time since which others have offered the notice whose training run has ended here."""
        self._progress = 0
        self._watch_at = math.inf
        self._asks_at = math.inf
        self._applied_at = math.inf
        self._draft_ends_at = math.inf
        self._fallback_at = math.inf
        self._fetches_until = math.inf
        self._has_warned = False
        self._failure = ""
        self._report_until = math.inf
        self._run_notice: Notice | None = None
        """The notice of the guest's run."""
        self._derived: life.Derived | None = None
        self._derived_from: Notice | None = None
        """The log's notice of the training run that it serves."""
        self._unordered_at = math.inf

    def handle(self, now: float, event: life.Event) -> list[life.Effect]:
        """Return the effects of an event, which have to be carried out in their order."""
        match self.state, event:
            case State.INSPECTING, life.Inspected(standing):
                self.state = State.ASKING
                self._standing = standing
                self._fallback_at = now + HOST_S
                self._job_ends_at = now + AFTER_END_S
                return self._ask()
            case State.ASKING, life.Inspected(standing):
                self._standing = standing
            case State.ASKING, life.Derived() as derived:
                self._derived = derived
                self._derived_from = self._standing.notice
                self._unordered_at = now + ORDER_S
            case State.ASKING, life.Tick() if not self._is_asking:
                return self._ask()
            case State.ASKING, life.Answered(answers, standing):
                self._is_asking = False
                self._standing = standing or self._standing
                return [*self._corrections(answers), *self._answered(now, answers)]
            case State.RUNNING, life.Tick(entry=entry) if entry > self._standing.entry:
                return [life.Inspect()]
            case State.RUNNING, life.Tick(progress) if now >= self._watch_at and not self._is_asking:
                is_stalled = progress == self._progress
                self._progress = progress
                self._watch_at = now + WATCH_S
                if not is_stalled and now < self._asks_at:
                    return []
                self._asks_at = now + SLOW_WATCH_S
                return [life.Inspect()]
            case State.RUNNING, life.Inspected(standing):  # it may have seen a decision since
                self._standing = standing
                if not self._is_behind():
                    return self._ask()
                self.state = State.STOPPING
                return [*[life.Say(FOLLOWS)] * (not standing.is_removed), life.StopRun()]
            case State.RUNNING, life.Answered(answers):
                self._is_asking = False
                if self._newest(answers) is None:
                    return self._corrections(answers)
                self.state = State.STOPPING
                return [life.Say(FOLLOWS), life.StopRun()]
            case State.STOPPING, life.Tick():  # a run that was still starting may have missed it
                return [life.StopRun()]
            case ((State.RUNNING | State.STOPPING), RunEnded() as end):
                return self._ended(now, end)
            case State.REPORTING, life.Answered(answers):
                return self._report(now, answers)
            case State.FAILED, life.Answered(answers, standing):
                self.state = State.ENDED
                self._standing = standing or self._standing
                return [life.End(restarts=self._is_behind() or self._newest(answers) is not None)]
        return []

    def _ask(self) -> list[life.Effect]:
        self._is_asking = True
        return [life.Ask(self._draft)]

    def _is_behind(self) -> bool:
        """Whether the log has gone on to another run than the guest's, or without it."""
        notice = self._standing.notice
        is_other = notice is not None and self._run_notice is not None and notice.run != self._run_notice.run
        is_ahead = self._awaits_order() and self._derived is not None and self._run_notice is self._derived.notice
        return (is_other and not is_ahead) or self._standing.is_removed

    def _awaits_order(self) -> bool:
        """Whether the log is still at the training run whose serving run the guest has derived."""
        notice = self._standing.notice
        return notice is not None and self._derived_from is not None and notice.run == self._derived_from.run

    def _may_follow(self, answer: life.Answer) -> bool:
        """Whether the host gathers people for a later run, or, before the log has begun, has founded one.

        Afterwards only the log says which run there is. Until then a notice must lose no training of the stored one.
        """
        own = self._standing.notice
        offered = answer.notice
        if offered.version > 1 or self._standing.entry:
            charters = [one.digest for one in self._standing.charters[-1:]]
            is_current = [offered.charter] == charters and offered.entry == self._standing.entry
            return own is not None and is_current and not offered.founders and offered.number > own.number
        if own is None:
            return True
        hosts = [one.authority for one in self._standing.charters]
        if offered.charters and offered.charters[-1].authority in set(hosts) - set(hosts[-1:]):
            return False  # a former host has signed it
        # An older notice wins if only its run has a consensus decision: the host founded ours from a stale backup.
        has_gone_back = bool(answer.decision) and offered != own and not self._standing.has_decided
        if own.founders and offered.number <= own.number and not has_gone_back:
            return False
        return offered.continues(own, has_decided=self._standing.has_decided and bool(own.founders))

    def _newest(self, answers: tuple[life.Answer, ...]) -> life.Answer | None:
        later = [one for one in answers if self._may_follow(one)]
        return max(later, key=lambda one: one.rank, default=None)

    def _corrections(self, answers: tuple[life.Answer, ...]) -> list[life.Effect]:
        """Before the log has begun, show this machine's notice to those with an older one. Later, the mail does."""
        own = self._standing.notice
        earlier = (one for one in answers if one.notice.version == 1 and not self._standing.entry)
        behind = [one for one in earlier if one.notice != own and not self._may_follow(one)]
        effects: list[life.Effect] = [life.Correct(one.address, self._standing.has_decided) for one in behind]
        if own is not None and not self._has_warned and any(one.notice.number > own.number for one in behind):
            self._has_warned = True
            effects.append(
                life.Say(f"{OLD_FOLDER.format(host=own.host)} This machine keeps what it has, and tells the host.")
            )
        return effects

    def _answered(self, now: float, answers: tuple[life.Answer, ...]) -> list[life.Effect]:
        """Start the run of a later notice, or else apply to one without founders, or else go on with the stored one.

        A stored run waits for a founder's confirmation. One whose training has ended waits for the host to serve
        it, and after `HOST_S` tries without the host.
        """
        own = self._standing.notice
        newest = self._newest(answers)
        if self._standing.is_removed:
            return self._after_removal()
        if newest is not None and newest.notice.founders:
            is_of_labs = self._standing.has_approved or newest.notice.is_founded_in_advance
            self._standing = StoredState(newest.notice)
            self._draft = None
            keep = life.Keep(newest.notice, newest.signed)
            is_by_trustees = newest.notice.settings.get("checkpoint.admission") == "trustees"
            if is_of_labs or is_by_trustees or newest.notice.is_first:
                self.state = State.INSPECTING  # the folder says whether the person has to confirm it first
                return [keep, life.Inspect()]
            return [keep, *self._run(now, newest.notice, newest)]
        if newest is not None:
            return self._apply(now, newest)
        if own is None or not own.founders:
            return [life.Wait("")]
        if self._draft is not None and self._draft.notice.number > own.number and not answers:
            return self._give_up_draft(now)
        if any(
            one.notice.version > 1 and one.notice.number > own.number for one in answers
        ) and now < self._behind_until(now):
            return [life.Wait(f"it fetches what the members of {own.run_id} have agreed on")]
        self._draft = None
        same = max((one for one in answers if one.notice.run == own.run), key=lambda one: one.rank, default=None)
        only_trains = self._is_job and not own.settings.get("serve.after_training", True)
        if self._standing.has_finished and only_trains and (same is None or self._is_left_out):
            return self._after_end(now, own)
        if self._standing.is_unconfirmed:
            return [life.Confirm()]
        if self._derived is not None and self._awaits_order() and now >= self._unordered_at:
            derived = self._derived
            return [life.Keep(derived.notice, derived.signed), *self._run(now, derived.notice, None)]
        if self._standing.has_finished and own.fallback is not None and now >= self._fallback_at and not only_trains:
            self._fallback_at = now + HOST_S
            return [life.ServeWithoutHost()]
        if self._standing.has_finished:
            self._heard_since = min(now, self._heard_since) if same else math.inf
            if now - self._heard_since < UNFINISHED_S:
                if only_trains:
                    return [life.Wait("the model is trained, but other labs have not heard of that yet")]
                otherwise = "" if own.fallback is None else "; if the host is off, the members soon begin by themselves"
                return [life.Wait(f"the model is trained, and {own.host} has yet to begin serving it{otherwise}")]
        prepared = [life.Keep(own, self._standing.unprepared)] if self._standing.unprepared else []
        return [*prepared, *self._run(now, own, same)]

    def _after_removal(self) -> list[life.Effect]:
        """A job gives its nodes back, unless `tessera leave --for-good` still needs it and ends it later."""
        if not self._is_job or self._standing.is_leaving:
            return [life.Wait(REMOVED)]
        self.state = State.ENDED
        return [life.EndJob(is_removed=True)]

    def _after_end(self, now: float, own: Notice) -> list[life.Effect]:
        """Nobody is in the training that has ended, so a job waits for the next one or gives its nodes back."""
        self._heard_since = math.inf
        if self._continues or now < self._job_ends_at:
            return [life.Wait(f"the model is trained, and {own.host} has not begun another run")]
        self.state = State.ENDED
        return [life.EndJob()]

    def _behind_until(self, now: float) -> float:
        """Return the deadline for fetching the log entry of a newer run that another member has announced."""
        self._fetches_until = min(self._fetches_until, now + LOBBY_S)
        return self._fetches_until

    def _give_up_draft(self, now: float) -> list[life.Effect]:
        """The lobby has closed. Return to the stored run, unless the host soon tells of its new one."""
        self._draft_ends_at = min(self._draft_ends_at, now + LOBBY_S)
        if now >= self._draft_ends_at:
            self._draft = None
        return [life.Wait("")]

    def _apply(self, now: float, draft: life.Answer) -> list[life.Effect]:
        notice = draft.notice
        own = self._standing.notice
        is_known = (
            self._draft is not None
            and replace(self._draft.notice, missing=notice.missing, entry=notice.entry, charter=notice.charter)
            == notice
        )
        self._fetches_until = math.inf
        self._draft_ends_at = math.inf
        if is_known:
            missing = notice.missing if now >= self._applied_at + APPLY_S else ""
            return [life.Wait(f"{notice.host} gathers the members of {notice.run_id}. {missing}".rstrip(". "))]
        self._draft = draft
        self._continues = True  # the host's job may be requeued before all labs have come
        self._applied_at = now
        if own is None:  # other commands know a club by its stored notice
            return [life.Keep(notice, draft.signed), *self._ask()]
        return self._ask()

    def _run(self, now: float, notice: Notice, answer: life.Answer | None) -> list[life.Effect]:
        self.state = State.RUNNING
        self._run_notice = notice
        self._draft = None
        self._watch_at = now + WATCH_S
        self._asks_at = now + SLOW_WATCH_S
        return [life.StartRun(notice, answer)]

    def _report(self, now: float, answers: tuple[life.Answer, ...]) -> list[life.Effect]:
        """Tell the host of the failure until it gathers people again. This machine does not apply again by itself."""
        newest = self._newest(answers)
        if newest is not None or now >= self._report_until or any(one.decision for one in answers):
            self.state = State.ENDED
            is_cut_again = newest is not None and not newest.notice.founders
            notes: list[life.Effect] = [life.Say(CUT_AGAIN)] if is_cut_again else []
            return [*notes, life.End(restarts=newest is not None and not is_cut_again)]
        told = [life.Correct(one.address, False, self._failure) for one in answers]
        return [*told, life.Wait("this machine tells the host that it could not start"), *self._ask()]

    def _ended(self, now: float, end: RunEnded) -> list[life.Effect]:
        notice = self._run_notice
        assert notice is not None
        is_replaced = self.state is State.STOPPING
        if end.outcome == "failed" and not (is_replaced or end.is_interrupted or end.damaged):
            reports = bool(end.failure) and notice.is_first and not self._standing.has_history
            reports &= not notice.is_founded_in_advance  # its host would not cut the stages again
            self.state = State.REPORTING if reports else State.FAILED
            self._failure = end.failure
            self._report_until = now + REPORT_S
            return self._ask()
        self.state = State.ENDED
        marks: list[life.Effect] = [life.MarkFinished(notice)] if end.outcome == "finished" else []
        falls_back = bool(end.damaged) and notice.serves  # the host then gathers people for an earlier checkpoint
        return [*marks, life.End((is_replaced or bool(marks) or falls_back) and not end.is_interrupted)]
