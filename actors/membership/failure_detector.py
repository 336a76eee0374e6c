"""Failure detection (SWIM, Lifeguard): a member whose probe fails is suspected, then refutes it or is declared dead.

Prober._fail -> suspect -> (confirmations shorten the time) -> _expire -> _declare_dead -> mark_dead

A broken link or an overdue microbatch starts a probe at once. Two rules prevent false deaths. Any gossip from a suspect
restarts the time of its suspicion, and a member that was itself paused, or that misses answers, lengthens its own
timeouts.

A *verdict* is a signed statement that a member is dead. A member refutes a suspicion or a verdict by publishing its
record with a higher *incarnation* number. A reporter whose verdicts were disproved is *doubted* (`state/voices.py`):
its reports only cause a probe.

A verdict from another member is believed, except in these cases (`mark_dead`):

- It is about an older incarnation, and is ignored.
- Its reporter is doubted, or is a *stranger* (an open run's contributor) who accuses a non-stranger.
- It was made on the other side of a partition that has just healed. The subject is then told, and probed.

Any other verdict is believed even if its subject has just answered this member. This member may then sign a statement
of that answer (`_contradict`), which helps to disprove the verdict later. A report's *evidence* is `SILENT` (no
answer), or `REFUSED` (the machine refuses connections, so only the process is gone).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

from actors.membership.probe import Prober
from actors.membership.state.context import MembershipContext
from actors.membership.state.events import MemberChange
from actors.membership.state.messages import Gossip
from actors.membership.state.statements import (
    MAX_NUMBER,
    AnswerStatement,
    Evidence,
    FailureState,
    FailureStatement,
    MemberRecord,
)
from actors.membership.state.suspicion import Suspicion
from actors.membership.state.table import DepartedMember
from actors.run_events.membership import MemberDied, MemberDoubted, MemberLeft, PartitionDetected, PartitionHealed

_SILENT_SHARE = 0.75
"""A member that answered within this share of the suspicion cannot have been silent for all of it."""
_SIGNERS = 6
"""The average number of members that sign that the subject of a wrong verdict has answered them."""
_WITNESSES = 2
"""The number of such statements that are kept and passed on. It is two because one may be the accuser's own."""
_MIN_SHARE = 0.2
"""The smallest fraction of all members whose silent deaths count as a partition. Below it, and below two members, they
count as separate failures."""


class FailureDetector:
    """Keeps this member's suspicions of others, until each is refuted or ends in a death.

    Args:
        context: shared state.
        on_departure: called with a member that is dead or has left.
    """

    def __init__(self, context: MembershipContext, on_departure: Callable[[str], None]) -> None:
        self._context = context
        self._on_departure = on_departure
        self.prober = Prober(context, self.on_sign_of_life, self.suspect)
        self._next_at: float | None = math.inf
        """Earliest deadline of a suspicion; None when it has to be computed again."""
        self._merging_until: dict[str, float] = {}
        """Member that was wrongly dead -> until when its verdicts of that time may still arrive."""

    # Timers

    def deadline(self) -> float:
        """Return the time at which `due` has to be called next."""
        if self._next_at is None:
            self._next_at = min(
                (self._due_at(suspicion) for suspicion in self._context.suspicions.values()), default=math.inf
            )
        return self._next_at

    def extend_after_stall(self, seconds: float) -> None:
        """Postpone all probes and suspicions, so that none expires because this process did not run for a while."""
        self.prober.extend_after_stall(seconds)
        for suspicion in self._context.suspicions.values():
            suspicion.since += seconds
            suspicion.deadline += seconds
        self._next_at = None

    def due(self) -> None:
        """Send the last ping to suspects whose time is nearly over, and expire suspicions."""
        now = self._context.now
        if now < self.deadline():
            return
        for subject, suspicion in list(self._context.suspicions.items()):
            if now < self._due_at(suspicion):
                continue
            if suspicion.confirmed_locally and not suspicion.last_ping_sent:
                suspicion.last_ping_sent = True
                self.prober.ping(subject)
            if now >= suspicion.deadline:
                self._expire(subject, suspicion)
        self._next_at = None

    def _due_at(self, suspicion: Suspicion) -> float:
        """Return when a suspicion needs attention next: for the last ping if that is pending, else at its deadline."""
        if suspicion.confirmed_locally and not suspicion.last_ping_sent:
            profile = self._context.profile
            return suspicion.deadline - min(profile.ack_timeout_s, profile.refused_suspicion_s / 2)
        return suspicion.deadline

    def _expire(self, subject: str, suspicion: Suspicion) -> None:
        """Act on a suspicion whose time is up.

        Only a member whose own probe failed declares a death; any other one probes first.
        """
        if suspicion.confirmed_locally:
            self._declare_dead(subject, suspicion)
        else:
            suspicion.deadline = math.inf
            self.prober.start(subject)

    # Suspicion

    def suspect(self, subject: str, evidence: Evidence, hinted: bool) -> None:
        """Suspect a member because this member's own probe of it has failed."""
        context = self._context
        if context.leaving or not context.table.is_live(subject):
            return
        incarnation = context.table.records[subject].incarnation
        statement = context.signer.sign_failure(subject, incarnation, FailureState.SUSPECT, evidence, context.local_id)
        suspicion = self._open_suspicion(statement)
        suspicion.hinted |= hinted
        suspicion.confirmed_locally = True
        self._confirm(suspicion, statement)
        suspicion.deadline = self._deadline_of(suspicion)
        self._next_at = None

    def on_suspicion(self, statement: FailureStatement) -> None:
        """Record another member's suspicion of a third one, and perhaps probe the suspect too.

        Each member decides at random, so that about three times as many probe as are needed to confirm the suspicion.
        """
        context = self._context
        subject = statement.subject
        if statement.incarnation < context.table.records[subject].incarnation:
            context.refused["stale"] += 1
            return
        if not context.table.is_live(subject):
            return
        if self._doubts(statement):
            self._check_doubted(subject)
            return
        is_first = subject not in context.suspicions
        self._confirm(self._open_suspicion(statement), statement)
        confirmers = 3 * (1 + context.profile.confirmations)
        if is_first and context.rng.random() * context.member_count < confirmers:
            self.prober.start(subject)

    def on_silent_node(self, subject: str) -> None:
        """Shorten the suspicion of a member whose node the run's driver cannot reach.

        If this member's own probe has not failed yet, only start one. The driver repeats its report until then.
        """
        suspicion = self._context.suspicions.get(subject)
        if suspicion is None or not suspicion.confirmed_locally:
            self.prober.start(subject, hinted=True)
            return
        suspicion.is_node_silent = True
        suspicion.deadline = self._deadline_of(suspicion)
        self._next_at = None

    def _open_suspicion(self, statement: FailureStatement) -> Suspicion:
        context = self._context
        subject = statement.subject
        suspicion = context.suspicions.get(subject)
        if suspicion is None:
            suspicion = context.suspicions[subject] = Suspicion(statement, context.now)
            context.changed(subject, MemberChange.SUSPECT)
        return suspicion

    def _confirm(self, suspicion: Suspicion, statement: FailureStatement) -> None:
        """Count a reporter, and pass its statement on while that shortens the suspicion elsewhere."""
        context = self._context
        subject = statement.subject
        reporter = statement.reporter
        silent = statement.evidence is Evidence.SILENT
        needed = 1 + context.profile.confirmations
        # Further reports of silence change nothing once there are enough. Refusals may still shorten the suspicion.
        has_enough_reporters = silent and len(suspicion.reporters) >= needed and reporter != context.local_id
        if has_enough_reporters or not suspicion.add(reporter, statement.evidence):
            context.broadcasts.heard(subject, reporter)
            return
        if len(suspicion.reporters) <= (needed if silent else 2 * needed):
            # The first statement has to reach the members that will probe; a confirmation only a few of them.
            max_heard = context.profile.min_transmits // (2 if len(suspicion.reporters) == 1 else 4)
            context.broadcasts.add(subject, statement.wire, reporter, max_heard)
        suspicion.deadline = self._deadline_of(suspicion)
        self._next_at = None

    def _deadline_of(self, suspicion: Suspicion) -> float:
        """Return when a suspicion ends. All members but the suspect and the first reporter could confirm it."""
        return suspicion.since + suspicion.duration(self._context.profile, self._context.member_count - 2)

    # Refutation

    def on_sign_of_life(self, subject: str) -> None:
        """Restart the suspicion of a member that answered or sent something, and send it the statement to refute."""
        context = self._context
        suspicion = context.suspicions.get(subject)
        if suspicion is None:
            return
        suspicion.confirmed_locally = suspicion.last_ping_sent = suspicion.is_node_silent = False
        suspicion.since = context.now
        suspicion.deadline = context.now + context.profile.suspicion_s * context.profile.max_suspicion_factor
        self._next_at = None
        if context.now - suspicion.subject_informed_at > context.profile.ack_timeout_s:
            suspicion.subject_informed_at = context.now
            context.send(subject, Gossip((suspicion.statement.wire,)))

    def on_higher_incarnation(self, subject: str, incarnation: int) -> bool:
        """Return whether a member's record with this incarnation refutes a suspicion, which then ends."""
        suspicion = self._context.suspicions.get(subject)
        if suspicion is None or incarnation <= suspicion.incarnation:
            return False
        del self._context.suspicions[subject]
        self._next_at = None
        return True

    # Death

    def _declare_dead(self, subject: str, suspicion: Suspicion) -> None:
        context = self._context
        profile = self._context.profile
        isolated = self.prober.last_ack_at < suspicion.since and context.member_count > 2
        if isolated and not suspicion.is_node_silent and Evidence.REFUSED not in suspicion.reporters.values():
            # No member answers, so this member's own link may be at fault: wait for the longest suspicion.
            suspicion.deadline = suspicion.since + profile.suspicion_s * profile.max_suspicion_factor
            if context.now < suspicion.deadline:
                return
        evidence = suspicion.reporters.get(context.local_id, Evidence.SILENT)
        incarnation = suspicion.incarnation
        reporter = context.local_id
        self.mark_dead(context.signer.sign_failure(subject, incarnation, FailureState.DEAD, evidence, reporter))

    def mark_dead(self, statement: FailureStatement) -> None:
        """Remove a member that this or another member declared dead."""
        context = self._context
        subject = statement.subject
        record = context.table.records[subject]
        departure = context.table.departed.get(subject)
        # A repeat of a known verdict counts toward ending its broadcast.
        if departure is not None and departure.statement and departure.incarnation == statement.incarnation:
            context.broadcasts.heard(subject)
        if statement.incarnation < record.incarnation:
            context.refused["stale"] += 1
        elif context.table.is_live(subject) and self._doubts(statement):
            self._check_doubted(subject)
        elif context.table.is_live(subject) and self._crossed_a_partition(statement):
            context.send(subject, Gossip((statement.wire,)))  # it refutes the verdict for the other side
            self.prober.start(subject)
        elif context.table.is_live(subject):
            self._contradict(statement)
            self._remove(subject, DepartedMember(context.now, statement.incarnation, statement), statement.wire)
            context.changed(subject, MemberChange.DEAD)
            refused = statement.evidence is Evidence.REFUSED
            declared_by = context.name_of(statement.reporter)
            context.report(MemberDied(record.name, subject, statement.incarnation, refused, declared_by))

    # Verdicts that are wrong

    def _crossed_a_partition(self, verdict: FailureStatement) -> bool:
        """Whether a verdict probably comes from the other side of a partition.

        That is assumed if its reporter was considered dead here until lately: all members on this side were then silent
        for the reporter.
        """
        context = self._context
        reporter = verdict.reporter
        if verdict.evidence is not Evidence.SILENT:
            return False
        # The reporter still counts as dead here, while the subject has been heard since that death.
        if (departure := context.table.departed.get(reporter)) is not None:
            return context.heard_at.get(verdict.subject, -math.inf) > departure.since
        return context.now < self._merging_until.get(reporter, -math.inf)

    def _doubts(self, statement: FailureStatement) -> bool:
        """Whether to distrust a report of a failure: its reporter is doubted, or a stranger accuses a non-stranger.

        The caller of `Membership.doubt` defines who is a *stranger*. By default nobody is.
        """
        reporter = statement.reporter
        context = self._context
        known = context.table.records
        is_stranger = reporter in known and context.is_stranger(known[reporter])
        is_outranked = is_stranger and not context.is_stranger(known[statement.subject])
        return reporter != context.local_id and (is_outranked or context.voices.doubted(reporter, context.now))

    def _check_doubted(self, subject: str) -> None:
        """Probe a member that a doubted reporter has accused, instead of believing the report."""
        self._context.refused["doubted"] += 1
        self.prober.start(subject)

    def _contradict(self, verdict: FailureStatement) -> None:
        """Sign that the subject of a verdict has answered this member while it was supposed to be silent.

        A few such statements are enough, so not every member signs one.
        """
        context = self._context
        subject = verdict.subject
        profile = context.profile
        silent_s = profile.suspicion_s if verdict.evidence is Evidence.SILENT else profile.refused_suspicion_s
        answered = context.now - context.heard_at.get(subject, -math.inf) < _SILENT_SHARE * silent_s
        is_contradicted = answered and verdict.reporter != context.local_id
        if is_contradicted and context.rng.random() * context.member_count < _SIGNERS:
            self.on_answer(context.signer.sign_answer(subject, verdict.incarnation, context.local_id))

    def on_answer(self, statement: AnswerStatement) -> None:
        """Record a signed statement that a supposedly dead member has answered. Pass on the first `_WITNESSES`."""
        context = self._context
        subject = statement.subject
        voices = context.voices
        known = context.table.records
        incarnation = statement.incarnation
        if subject not in known or statement.reporter not in known or statement.reporter == subject:
            context.refused["unknown-member"] += 1
        elif known[subject].incarnation != incarnation and not voices.knows(subject, incarnation):
            context.refused["stale"] += 1
        elif voices.witnesses(subject, incarnation) < _WITNESSES:
            context.broadcasts.add(statement.reporter, statement.wire, f"answered by {subject}")
            self._lower_voice(voices.answered(statement, context.now))

    def on_return(self, departure: DepartedMember, *, restarted: bool) -> None:
        """Count a verdict as refuted when its subject is back with a higher incarnation, unless it has restarted."""
        context = self._context
        verdict = departure.statement
        if verdict is not None and not restarted:
            self._merging_until[verdict.subject] = context.now + context.profile.push_pull_s
            self._lower_voice(context.voices.refuted(verdict, context.now))

    def _lower_voice(self, accuser: str | None) -> None:
        """Tell the user if the accuser, whose verdict was just disproved, is now doubted."""
        context = self._context
        if accuser is not None and context.voices.doubted(accuser, context.now):
            context.report(MemberDoubted(context.name_of(accuser), accuser))

    # Departures

    def mark_left(self, record: MemberRecord) -> None:
        """Remove a member that announced that it leaves."""
        context = self._context
        subject = record.peer_id
        context.table.put(record)
        self._remove(subject, DepartedMember(context.now, record.incarnation, None), record.wire)
        context.changed(subject, MemberChange.LEFT)
        context.report(MemberLeft(record.name, subject))

    def expel(self, subject: str) -> None:
        """Remove a member that may not take part any more, for good."""
        self._remove(subject, DepartedMember(self._context.now, MAX_NUMBER, None), b"")
        self._context.changed(subject, MemberChange.LEFT)

    def _remove(self, subject: str, departure: DepartedMember, wire: bytes) -> None:
        """Take a member out of the view, and spread the reason, if there is one."""
        self._context.table.remove(subject, departure)
        self._context.suspicions.pop(subject, None)
        self._merging_until.pop(subject, None)
        self._next_at = None
        if wire:
            self._context.broadcasts.add(subject, wire)
        else:
            self._context.broadcasts.drop(subject)
        self.prober.remove(subject)
        self._on_departure(subject)


class PartitionDetector:
    """Reports partitions: many members that stop answering together are more likely unreachable than all dead."""

    def __init__(self, context: MembershipContext) -> None:
        self._context = context
        self._silent: deque[tuple[float, str]] = deque(maxlen=1024)
        """(time of death, member), oldest first."""
        self._since = 0.0
        self.partitioned: set[str] = set()
        """Members that are probably behind a partition; empty when there is none."""

    def on_death(self, peer: str, evidence: Evidence) -> None:
        """Record a death, and report a partition if enough members have fallen silent at about the same time."""
        context = self._context
        profile = self._context.profile
        if evidence is Evidence.REFUSED:
            return
        self._silent.append((context.now, peer))
        if self.partitioned:
            self.partitioned.add(peer)
            return
        window = profile.probe_timeout_s * 2 + profile.suspicion_s * profile.max_suspicion_factor
        oldest = context.now - window
        departed = context.table.departed
        together = {member for died_at, member in self._silent if died_at >= oldest and member in departed}
        if len(together) >= max(2, _MIN_SHARE * (context.member_count + len(together))):
            self.partitioned = together
            self._since = context.now
            names = tuple(sorted(context.name_of(member) for member in together))
            context.report(PartitionDetected(names, context.member_count))

    def on_return(self, peer: str) -> None:
        """Note that a member is in the view again, and report the end of the partition if it was the last one."""
        if peer in self.partitioned:
            self.partitioned.discard(peer)
            if not self.partitioned:
                self._context.report(PartitionHealed(self._context.now - self._since))

    def forget(self, peer: str) -> None:
        """Stop waiting for a member that has left, or whose record was dropped."""
        self.partitioned.discard(peer)
