"""What follows when a value is not finite: who is told, who is suspended, and when the run has diverged.

A *glitch* is such a value in a member's own work. The member discards that work, and gets a *strike*. A member that
receives such a value drops only the microbatch, and the strike goes to the sender. After `MAX_STRIKES`, a member is
excluded from the round. If a stage's trusted members, its *founders*, all keep failing, the cause is the samples (see
`bad_samples.py`) or the weights, and the run skips the samples or ends. *Contributors* are the untrusted members of an
open run.

Where tensors may come from a stranger, an exception in a pass (`Glitched.error`) counts as a glitch, too; see
`part_failures.py`. Every voter hears of each glitch, and goes through these cases:

1. One machine is at fault. The leader plans its work again. A member that fails in several rounds is *suspended*, that
   is, left out of some further rounds.
2. One microbatch fails on two founders. The run skips its samples if the settings allow that, and otherwise ends.
3. All founders of a stage keep failing, in a run with contributors. The founders first try again without the
   contributors (`_tested_stage`), whose values may have caused an overflow.
4. They keep failing by themselves. The run has diverged, and ends.

A *witness* is the member that reports a strike: the culprit itself, or the neighbour that has received the value.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import replace
from itertools import count

from actors.run_events.planning import InputRefused, MemberGlitched, MemberSuspended, WorkResumed
from actors.steps.consensus.committed_view import Voter
from actors.steps.member.bad_samples import TracedFailures, explanation, skip_of
from actors.steps.member.leader import Leader
from actors.steps.member.run_stop import RunStop
from actors.steps.member.self_report import SelfReport
from actors.steps.pipeline.messages import Glitched, NotFiniteReceived, SpoiltMicrobatch
from actors.steps.rounds.replica_round import ReplicaRound
from actors.steps.shared.events import Computed
from actors.steps.shared.faults import MAX_STRIKES, Fault
from actors.steps.shared.founders import founders_among
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_message
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.steering_rules import may_skip_microbatch
from actors.steps.shared.step_state import StepContext
from sharding.finite import Place

MAX_TRIES = 30
"""The strikes in one round after which to give up even a member that the round needs, for example for its corpus."""
MAX_ACCUSED = 2
"""The neighbours that a member can accuse in one round, unless it is a founder that accuses contributors."""


def _lacks_work(change: DecisionChange, stage: int) -> bool:
    """Whether a commit has no work of a stage. An open run may commit a round although all its replicas glitched."""
    record = change.decision.record
    if record is None or record.local_steps is None or change.decision.details is None:
        return False
    work = record.work
    return not any(work.get(member.name) for member in change.view_before.replicas(stage))


def _enter_glitch(context: StepContext, peer: str) -> None:
    """Record a member's glitch in `context.faults`. If that suspends it, notify its own user and the leader's.

    Unlike other faults, every voter records glitches itself: they also suspend founders, whose faults no commit
    carries.
    """
    rounds = context.faults.enter(peer, Fault.NOT_FINITE, is_founder=context.trust.is_suspended_briefly(peer))
    if rounds and context.me.peer_id in (peer, context.leader.peer_id):
        context.notify(MemberSuspended(context.step, context.named(peer), rounds))


class Glitches(Part):
    """Reports this member's glitches, and counts everybody's strikes within a round.

    A suspended member is excluded from each round that can do without it. It keeps its vote and follows the commits,
    so it needs neither a pardon nor an admission to work again.

    Args:
        context: shared state.
        averaging: must not go on with work that is discarded.
        self_report: tells the leader what is left.
        leader: plans the lost work again, if this participant leads.
        stop: ends the run with a checkpoint.
    """

    def __init__(
        self, context: StepContext, averaging: ReplicaRound, self_report: SelfReport, leader: Leader, stop: RunStop
    ) -> None:
        super().__init__(context)
        self._stop = stop
        self._errors: dict[int, str] = {}
        """Stage -> the exception behind the last glitch of a founder; empty if there was none."""
        self._averaging = averaging
        self._self_report = self_report
        self._leader = leader
        self._numbers = count()
        self._strikes: dict[str, set[tuple[str, int]]] = {}
        """Member -> its strikes in this round, each as the sender and the number of the message."""
        self._failures: dict[int, Counter[str]] = {}
        """Stage -> the glitches of each founder since work of that stage was last committed."""
        self._traced: defaultdict[int, TracedFailures] = defaultdict(TracedFailures)
        """By stage."""
        self._tested_stage: int | None = None
        """The stage whose founders have to show whether they also fail without the contributors."""

    def decided(self, change: DecisionChange) -> None:
        """Let the strikes of a round expire."""
        context = self._context
        if change.next_step or change.rolled_back:
            context.faults.skip = None
            context.faults.traces_values = False
            self._traced.clear()
            self._strikes.clear()
            self._failures = {
                stage: failures for stage, failures in self._failures.items() if _lacks_work(change, stage)
            }
            if self._tested_stage is not None and not _lacks_work(change, self._tested_stage):
                self._tested_stage = None
            context.faults.excluded_from_round = set()
        if self._tested_stage is not None:
            context.faults.excluded_from_round |= context.decision.contributors & context.view.peers

    # What happens here

    def glitched(self, computed: Computed | None = None) -> None:
        """Abandon the average, and tell the voters. The report follows the message, so the leader plans only once."""
        self._averaging.abandon()
        message = Glitched(self._context.step_id, next(self._numbers))
        if computed is not None and computed.failure is not None:
            message = replace(message, error=computed.failure.summary)
        elif computed is not None:
            job = computed.job
            message = replace(message, microbatch=SpoiltMicrobatch(job.step, job.index, job.purpose, computed.origin))
        self._tell(message)
        self._self_report.send()

    def input_refused(self, sender: str, purpose: Purpose, index: int) -> None:
        """Tell the voters of an input that is not finite. Also tell its sender, whose user should know the reason."""
        self._tell(NotFiniteReceived(self._context.step_id, next(self._numbers), sender, purpose, index), sender)

    def _tell(self, message: Glitched | NotFiniteReceived, *others: str) -> None:
        context = self._context
        peers = {context.me.peer_id, *others, *(voter.peer_id for voter in context.view.voting)}
        for peer in sorted(peers & context.peers.reachable):
            context.send(peer, message)

    # What members report

    @on_message(Glitched)
    def glitch_reported(self, sender: str, message: Glitched) -> None:
        """Give a strike to a member that has discarded its work, blame it or the samples, and plan the work again."""
        context = self._context
        member = context.view.member(sender)
        if member is None or not self._add_strike(sender, sender, message.number):
            return
        if self._tells_user(sender) and not message.error:
            context.notify(MemberGlitched(context.step, context.named(sender)))
        # Nothing is known about a contributor's hardware, so only a founder's glitch can show that the run diverges.
        shows_divergence = context.trust.shows_divergence(sender)
        if shows_divergence:
            self._failures.setdefault(member.stage, Counter())[sender] += 1
            self._errors[member.stage] = message.error
        if not message.error and (sender == context.me.peer_id or shows_divergence):
            context.faults.traces_values = True
        if not self._blames_samples(member, message.microbatch):
            if not message.error or context.trust.is_blamed_for_exceptions(sender):
                _enter_glitch(context, sender)
            self._draw_consequences(member)
        if not context.failed:
            self._leader.work_dropped(sender)

    def _blames_samples(self, member: Voter, microbatch: SpoiltMicrobatch | None) -> bool:
        """Return whether the member's machine is not the cause. If a microbatch is, skip it or end the run."""
        context = self._context
        if not context.trust.shows_divergence(member.peer_id):
            return False
        # The samples of this round have already been found at fault.
        if context.faults.skip is not None:
            return True
        # While contributors take part, their values may be the cause rather than the samples.
        has_contributors = bool(context.decision.contributors & context.view.peers) and self._tested_stage is None
        if microbatch is None or microbatch.origin is None or has_contributors:
            return False
        traced = self._traced[member.stage]
        traced.add(member.peer_id, microbatch)
        founders = self._founders_of(member.stage)
        if traced.confirm(microbatch, founders):
            if microbatch.purpose is Purpose.TRAIN and may_skip_microbatch(context):
                context.faults.skip = skip_of(context, microbatch)
                context.faults.forget_glitches(founders_among(context, self._strikes))
                return True
            reason = explanation(context, microbatch, microbatch.origin)
            if microbatch.origin.place is Place.LOSS:  # the weights are sound
                self._stop.fail_after_saving(reason)
                return True
            # Two faulty GPUs must not end a run that has others.
            if traced.include(founders) and context.leader.peer_id == context.me.peer_id:
                context.fail_diverged(reason, names_step=True)
        if not traced.include(founders):
            self._leader.exclude([member.peer_id], "another replica has to try a microbatch that is not finite")
        return traced.include(founders)

    def _founders_of(self, stage: int) -> list[str]:
        """Return the reachable founders of a stage."""
        context = self._context
        replicas = {replica.peer_id for replica in context.view.replicas(stage)}
        return founders_among(context, replicas & context.peers.reachable)

    @on_message(NotFiniteReceived)
    def refusal_reported(self, sender: str, message: NotFiniteReceived) -> None:
        """Give a strike to the member whose values a neighbour has refused.

        Nothing proves the accusation, so most accusations count only in this round.
        """
        context = self._context
        accused = context.view.member(message.peer)
        if accused is not None and context.trust.needs_second_witness(sender):
            self._route_spoilt(sender, accused, message)
            return
        if accused is None or not self._may_accuse(sender, accused):
            context.ignore("an accusation that does not count")
            return
        context.trust.hear(sender, message.peer, Fault.NOT_FINITE)
        if not self._add_strike(message.peer, sender, message.number):
            return
        if self._tells_user(message.peer):
            context.notify(InputRefused(context.step, context.named(message.peer), context.name(sender)))
        if context.trust.outranks(sender, message.peer):
            _enter_glitch(context, message.peer)
        self._draw_consequences(accused)
        if not context.failed:
            self._leader.work_dropped(message.peer, (message.purpose, message.index))

    def _route_spoilt(self, sender: str, accused: Voter, message: NotFiniteReceived) -> None:
        """Handle a contributor's accusation, which needs a second witness: its own wrong values may be the cause.

        Until the accusation is confirmed, it only costs the microbatch.
        """
        context = self._context
        key = (message.purpose, message.index)
        route = context.plan.routes.get(key)
        if route is None or not {sender, message.peer} <= set(route.replicas):
            context.ignore("an accusation that does not count")
            return
        is_confirmed = context.trust.hear(sender, message.peer, Fault.NOT_FINITE)
        if is_confirmed and self._tells_user(message.peer):
            context.notify(InputRefused(context.step, context.named(message.peer), context.name(sender)))
        self._leader.values_refused(sender, accused.peer_id, key, is_confirmed=is_confirmed)

    def _tells_user(self, culprit: str) -> bool:
        return self._context.me.peer_id in (culprit, self._context.leader.peer_id)

    def _may_accuse(self, witness: str, accused: Voter) -> bool:
        """Whether an accusation counts: it must come from a neighbouring stage, and a witness may accuse only a few.

        Otherwise a liar, or a GPU that decodes nothing correctly, could have a whole stage excluded.
        """
        context = self._context
        member = context.view.member(witness)
        if member is None or abs(member.stage - accused.stage) != 1:
            return False
        if context.trust.outranks(witness, accused.peer_id):
            return True
        already_accused = [
            peer for peer in self._strikes.keys() - {witness, accused.peer_id} if self._count(peer, witness)
        ]
        most = 1 if context.view.tolerated else MAX_ACCUSED
        return len(already_accused) < most

    # Strikes

    def _count(self, peer: str, witness: str) -> int:
        """Return how many of a member's strikes in this round a witness has reported."""
        return sum(sender == witness for sender, _ in self._strikes.get(peer, ()))

    def _add_strike(self, peer: str, witness: str, number: int) -> bool:
        """Record a strike. Return False for a repeated message or a flood; timeouts then repeat what was lost."""
        strikes = self._strikes.setdefault(peer, set())
        if (witness, number) in strikes or self._count(peer, witness) >= MAX_TRIES:
            return False
        strikes.add((witness, number))
        self._context.faults.mark_unreliable(peer)
        return True

    def _draw_consequences(self, member: Voter) -> None:
        """Exclude a member after its last strike. If no founder can compute its stage, go on to case 3 or 4 above."""
        context = self._context
        if len(self._strikes[member.peer_id]) >= MAX_STRIKES:
            context.faults.excluded_from_round.add(member.peer_id)
        if (
            member.peer_id in context.faults.excluded_from_round
            or context.faults.cause(member.peer_id) is Fault.NOT_FINITE
        ):
            self._leader.exclude([member.peer_id], "its values are repeatedly not finite")
        failing = self._failing_founders(member)
        if not failing:
            return
        contributors = context.decision.contributors
        if contributors and self._tested_stage is None:
            # A contributor's values can be finite, and yet so large that they overflow at a founder.
            self._tested_stage = member.stage
            self._failures.clear()
            self._traced.clear()
            self._strikes.clear()
            present = contributors & context.view.peers
            context.faults.excluded_from_round |= present
            context.faults.excuse_round()
            self._leader.exclude(sorted(present), "the founders test whether the run has diverged")
        elif error := self._errors.get(member.stage):
            self._stop.fail_after_saving(
                f"step {context.step + 1}: {error} again and again, at {context.names(failing)}"
            )
        elif context.leader.peer_id == context.me.peer_id:
            self._fail(member.stage, failing)

    def _failing_founders(self, member: Voter) -> list[str]:
        """Return the founders of a member's stage that fail again and again; none while another could take over.

        A founder that the plan cannot do without is returned alone after `MAX_TRIES` strikes, unless voters may lie.
        """
        context = self._context
        if not context.trust.shows_divergence(member.peer_id):
            return []
        founders = self._founders_of(member.stage)
        failures = self._failures.get(member.stage, Counter())
        if all(failures[peer] >= MAX_STRIKES for peer in founders):
            return founders
        is_needed = member.peer_id in context.plan.workers
        is_given_up = len(self._strikes[member.peer_id]) >= MAX_TRIES and is_needed
        return [member.peer_id] if is_given_up and not context.view.tolerated else []

    def _fail(self, stage: int, peers: list[str]) -> None:
        context = self._context
        context.fail_diverged(
            f"the values of stage {stage} are repeatedly not finite at {context.names(peers)}; "
            "lower optimizer.lr if the loss has risen, and otherwise check the hardware"
        )


class FaultKeeper(Part):
    """Takes over the faults that each commit names, so that they outlast their leader, and ends suspensions.

    Args:
        context: shared state; `context.faults` is written here.
        may_return: whether a member whose suspension has run out may work again.
    """

    def __init__(self, context: StepContext, may_return: Callable[[str], bool]) -> None:
        super().__init__(context)
        self._may_return = may_return

    def decided(self, change: DecisionChange) -> None:
        """At the end of a round, adopt the contributors' faults from the commit, and end expired suspensions."""
        context = self._context
        if not (change.next_step or change.rolled_back):
            return
        if (record := change.decision.record) is not None:
            context.faults.adopt(entry for entry in record.faults if entry.peer in change.decision.contributors)
        for peer in context.faults.end_round(context.view.peers, self._may_return):
            if context.leader.peer_id == context.me.peer_id:
                context.notify(WorkResumed(context.step, context.name(peer)))
