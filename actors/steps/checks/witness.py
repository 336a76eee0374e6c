"""Chooses which passes of the neighbouring stages get a spot check, and follows each check to its end.

This participant is the *witness* of its neighbours on a route. `StageWorker` calls it for each tensor that arrives and
each result that leaves. For a chosen pass, it asks a *twin*, another replica of the neighbour's stage, to recompute it.
If the twin disagrees, it asks further twins, until one confirms the pass or their findings convict the neighbour.

The choice depends on a secret of this participant. So neither the checked member nor a leader knows it, or the random
projections by which results are compared, and the leader has no work with it. A pass is chosen by the replica after it,
which has seen activation and gradient. A pass of the last stage is chosen by the replica before it. Newcomers are
checked more often, and so are passes with an unusual size, direction or loss. A commit waits for the checks that are
still open, but no longer than the minimum timeout.

With local steps, only a pass with the *common weights* of the last commit can convict, so a cheater could claim to have
stepped already. The leader therefore marks the first plan of each round. A signed result (an *answer*) on its routes
that claims a local step is dropped, and `work-disputed` names the sender. A microbatch that a later plan repeats may
meet local steps, so it gets the wider tolerance.

In an open run, *founders* are the trusted members, *contributors* the others, and a *holder* is a founder that keeps a
stage's state and settles disputes on its CPU.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from itertools import combinations

from actors.steps.checks.convictions import Convictions
from actors.steps.checks.disputes import Disputes
from actors.steps.checks.message_hooks import SEED_BYTES
from actors.steps.checks.messages import CheckOrder, CheckRequest, CheckResult
from actors.steps.checks.part_accusations import PartAccusations
from actors.steps.checks.records import Record, Records
from actors.steps.checks.usual_values import Losses, Repeats, Sizes, Turns
from actors.steps.consensus.digests import digest
from actors.steps.consensus.evidence import Evidence, SignedAnswer, TwinFinding
from actors.steps.consensus.planned_route import PlannedRoute, PlanNumber
from actors.steps.pipeline.messages import Backward, Forward
from actors.steps.rounds.kind import RoundKinds
from actors.steps.rounds.pass_watch import PassWatch
from actors.steps.shared.events import Computed
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_message, on_timer
from actors.steps.shared.shard_jobs import JobKind, Payload, Purpose
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.verdict import (
    accusers_needed,
    difference,
    differs,
    is_finding,
    is_local,
    points_elsewhere,
    proves,
    signed,
)

# Of the passes of a newcomer, and of a member after a dispute, at least this share is checked, for this many steps.
WATCHED_SHARE = 0.25
WATCHED_STEPS = 20
OVERRULED_ROUNDS = 4
"""For this many rounds, a twin is not asked after a holder has confirmed a pass that it disputed."""
RECORD_CHECKS = 8
"""A contributor is watched until twins have confirmed this many of its passes to this witness."""

MAX_FIRST_SHARE = 0.5
"""Half of a round's checks are made in its first step, which has the common weights; but not more than this share."""
UNRELATED_IN_A_ROW = 16
"""The owner is told after this many checks of a member's later local steps that all point elsewhere than the twin's."""
GROSS = 0.8
"""A difference this large is pursued at once; that of unrelated results is 1.41. Rounding explains a smaller one now
and then, as when bf16 sends a token to another expert. So that counts only if it recurs."""
RECURRING = 2.5
FORGIVEN = 0.25
"""Each smaller difference adds 1 to a member's score, and each confirmed pass takes this much off. Above `RECURRING`,
they are pursued. So a member may differ in one check of five."""
MAX_OPEN = 16
"""The limit on open checks. Further ones are counted and skipped."""
SPARE_TWINS = 2
"""How many more twins than a conviction needs may be asked, if twins do not answer or agree."""


@dataclass
class _Check:
    """An open check of the pass that `route.replicas[stage]` has computed for microbatch `index`."""

    index: int
    route: PlannedRoute
    stage: int
    seed: bytes
    unusual: list[tuple[Sizes, float]]
    """Values that become usual if the check convicts nobody."""
    is_unsigned: bool = False
    """See `CheckOrder`."""
    asked: list[str] = field(default_factory=list)
    """The twins that were asked, in order. The result of the last one is awaited."""
    disagreeing: list[str] = field(default_factory=list)
    findings: dict[SignedAnswer, list[TwinFinding]] = field(default_factory=dict)
    """The twins' findings that differ."""


class Witness(Part, PassWatch):
    """Watches the passes of this participant's stage.

    For each microbatch, `admits` verifies what arrives, and `answered` signs what leaves. After the last pass here,
    `_choose` may open a check, `_ask` sends it to a twin, and `result` or `overdue` ends it or asks the next twin.
    `after_checks` holds this replica's `ReadyToCommit` back meanwhile.

    Suspicion has two levels. A *watched* member has at least `WATCHED_SHARE` of its passes checked. A *doubted* member
    has all its passes with the common weights checked.

    An open run's rounds may be *flowing*, which means that lost microbatches are dropped instead of repeated. `kinds`
    says what differs then. For example, a first check may be *routine*: the twin tries its present local weights first.

    Args:
        context: shared state.
        records: keeps and signs the tensors that cross this stage's boundaries.
        convictions: brings evidence to a decision.
        disputes: reports differences that prove nothing.
        parts: knows whether this replica's last part of the average was unusual.
        kinds: knows the kind of the round under way.
    """

    def __init__(
        self,
        context: StepContext,
        records: Records,
        convictions: Convictions,
        disputes: Disputes,
        parts: PartAccusations,
        kinds: RoundKinds,
    ) -> None:
        super().__init__(context)
        self._kinds = kinds
        self._records = records
        self._convictions = convictions
        self._disputes = disputes
        self._parts = parts
        self._activations = Sizes()
        self._gradients = Sizes()
        self._losses = Losses()
        self._turns = Turns()
        self._gradient_turns = Turns()
        self._repeats = Repeats()
        self._checks: dict[bytes, _Check] = {}
        """Seed -> open check."""
        self._watched: dict[str, int] = {}
        """Member -> the step until which it is checked more often."""
        self._silent: dict[str, int] = {}
        """Twin that has not answered in time -> the step until which others are asked first."""
        self._overruled: dict[str, int] = {}
        """Twin against which a holder has decided -> the step until which it is not asked. A holder has time for few
        disputes, and a wrong twin would fill that with disputes about honest members."""
        self._doubted: dict[str, int] = {}
        """Member whose work has differed without a proof -> the step until which all its first steps are checked."""
        self._unrelated: dict[str, int] = {}
        """Member -> how many checks of its later local steps in a row have pointed elsewhere."""
        self._slips: dict[str, float] = {}
        """Member -> its score of differences that are not `GROSS`."""
        self._confirmed: Counter[str] = Counter()
        """Member -> its passes that twins have confirmed."""
        self._opening: PlanNumber | None = None
        """The first plan of the round; None if its passes need not have the common weights."""
        self._first_round: int | None = None
        """The step of the first round that this process has seen open; -1 if it has seen the run begin."""
        self._first_slot = -1
        """The slot in which the work on this step has begun."""
        self._held: Callable[[], None] | None = None
        """Sends the report that this replica is ready to commit, which is held back while checks are open."""
        self._checks_end_by = 0.0

    def decided(self, change: DecisionChange) -> None:
        """End the checks of work that is over, and watch newcomers."""
        context = self._context
        view = self._context.view
        self._drop_held()
        if not change.before.view_number:
            self._first_round = -1
        if change.ends_work or not change.before.view_number:
            self._first_slot = context.paxos.slot
        if change.ends_work or change.stage_changed:
            for seed in self._checks:
                context.timeouts.cancel(("check", seed))
            self._checks.clear()
        if change.stage_changed or change.convicts:
            self._activations = Sizes()
            self._gradients = Sizes()
            self._losses = Losses()
            self._turns = Turns()
            self._gradient_turns = Turns()
        self._unrelated = {peer: count for peer, count in self._unrelated.items() if view.member(peer) is not None}
        self._slips = {peer: score for peer, score in self._slips.items() if score and view.member(peer) is not None}
        for peer in self._confirmed.keys() - view.peers:
            del self._confirmed[peer]
        for until in (self._watched, self._silent, self._doubted, self._overruled):
            for peer in [peer for peer, step in until.items() if step <= context.step]:
                del until[peer]
        if view.number != change.view_before.number and change.view_before.number > 0 and context.setup.watches_joiners:
            for member in view.members:
                if abs(member.stage - context.me.stage) == 1 and change.view_before.member(member.peer_id) is None:
                    self._watched[member.peer_id] = context.step + WATCHED_STEPS

    def shards_lost(self) -> None:
        """Drop the report that is held back, because its average can no longer be applied here."""
        self._drop_held()

    def peer_lost(self, peer: str) -> None:
        """Ask another twin for each check that waits for the lost peer."""
        for check in [check for check in self._checks.values() if check.asked[-1] == peer]:
            self._ask(check)

    # Passes

    def round_opened(self, plan: PlanNumber) -> None:
        """Remember the round's first plan: a replica takes its first local step only after all its passes of that plan.

        So `admits` can refuse an answer on this plan's routes that claims a local step. Honest answers may claim one in
        two cases, in which no plan is remembered:

        - In the first round after a restart, the plan may come again, with passes that the earlier process has had.
        - A later leader cannot know whether replicas have followed an earlier leader's plan that was still on its way.
        """
        if self._first_round is None:
            self._first_round = self._context.step
        is_of_first_leader = plan[:2] == (self._first_slot, 0)  # the step's first slot, and ballot 0
        is_first = is_of_first_leader and self._context.step != self._first_round
        self._opening = plan if is_first else None

    def admits(self, message: Forward | Backward, payload: Payload) -> bool:
        """Whether the sender has signed what has come, and does not evade the checks that can convict it."""
        if self._records.keeps_unsigned(message, payload) or self._records.is_exempt(message):
            return True
        if not self._record(message, payload):
            return False
        is_answer = isinstance(message, Backward) or (message.purpose is Purpose.TRAIN and message.stage > 0)
        is_in_first_plan = message.route.plan == self._opening
        must_be_common = self._kinds.current.meets_common_weights(message.index, is_in_first_plan=is_in_first_plan)
        if is_answer and must_be_common and message.signed[0].inner_steps:
            self._disputes.report(message.signed[0].peer, (self._context.me.peer_id,), in_round=True)
            return False
        return True

    def dropped(self, index: int) -> None:
        """Forget the record of a microbatch that is no longer needed here."""
        self._records.drop(index)

    def drained(self) -> None:
        """Set the deadline of the open checks, after a flowing round's last pass.

        They get the time that the average takes, and at least a heartbeat, but no more: their twins may be strangers.
        """
        self._checks_end_by = self._context.now + self._context.setup.heartbeat_s

    def _record(self, message: Forward | Backward, payload: Payload) -> bool:
        """Keep an arriving training tensor for twins. Return False if its sender has not signed it."""
        if isinstance(message, Backward):
            assert isinstance(payload, tuple)
            return self._records.take_gradient(message, payload)
        return message.purpose is not Purpose.TRAIN or self._records.take_activation(message, payload)

    def answered(self, message: Forward, event: Computed, loss: float, inner_steps: int) -> tuple[SignedAnswer, ...]:
        """Sign a result. After a microbatch's last pass here, choose whether its neighbours are checked."""
        if message.purpose is not Purpose.TRAIN or not self._records.is_under_way(message.index):
            return ()
        record = self._records.under_way(message.index)
        kind = event.job.kind
        if kind is not JobKind.BACKWARD:
            record.size = event.size
            record.turn = event.turn
        answers = self._records.sign(message.index, event.tensors, inner_steps, backward=kind is not JobKind.FORWARD)
        if kind is not JobKind.FORWARD:
            stage = message.stage
            last = self._context.last_stage
            if stage > 0:
                measured = [(self._activations, record.size), (self._turns, record.turn), (self._losses, loss)]
                self._choose(message.index, record, stage - 1, measured, at_random=True)
            is_scored = self._context.setup.codec_steps.scores(self._context.step)  # no gradient has come back
            if stage < last:
                measured = [] if is_scored else [(self._gradients, event.size), (self._gradient_turns, event.turn)]
                self._choose(message.index, record, stage + 1, measured, at_random=stage + 1 == last)
        return answers

    @cached_property
    def _secret(self) -> bytes:
        """The key of the random choices. It hashes a signature that is never sent, and that nobody else can make."""
        return hashlib.blake2b(self._context.proofs.sign_statement("secret", self._context.me.generation)).digest()

    def _choose(
        self, index: int, record: Record, stage: int, seen: list[tuple[Sizes, float]], *, at_random: bool
    ) -> None:
        """Open a check of the neighbour in `stage` if its pass is drawn at random, or gives a reason for doubt.

        Args:
            seen: the values that were measured for the pass, each with the history of its usual values.
            at_random: whether this participant draws the random checks of that stage.
        """
        context = self._context
        route = record.route
        unusual = []
        for history, value in seen:
            if value < 0:  # not measured
                continue
            if history.is_unusual(value):
                unusual.append((history, value))
            else:
                history.add(value)
        # One keyed hash gives both a uniform number in [0, 1) and the seed of the projections.
        drawn = hashlib.blake2b(repr((context.step_id, index, route.plan, stage)).encode(), key=self._secret).digest()
        chance = int.from_bytes(drawn[:6]) / 2**48
        seed = drawn[-SEED_BYTES:]
        chosen = at_random and chance < self._share(route.replicas[stage], index)
        result = record.given if stage < context.me.stage else record.gradient
        has_common_weights = result.answer is not None and not result.answer.inner_steps
        chosen |= has_common_weights and route.replicas[stage] in self._doubted
        chosen |= self._repeats.is_repeat(result.tensors, (context.step_id, index))
        if not (chosen or unusual or self._parts.doubts_inputs) or seed in self._checks:
            return
        if len(self._checks) >= MAX_OPEN:
            context.ignore("a check, as too many are open")
            return
        self._checks[seed] = _Check(index, route, stage, seed, unusual, record.is_unsigned)
        self._ask(self._checks[seed])

    def _share(self, peer: str, index: int) -> float:
        """Return the probability with which a pass is checked."""
        context = self._context
        setup = self._context.setup
        share = setup.consensus.check_share
        if context.is_local(context.step) and share < MAX_FIRST_SHARE:
            # Favour the round's first step, but keep the mean: first + (length - 1) * later = length * share.
            length = setup.rounds.length(context.step)
            first = min(MAX_FIRST_SHARE, share * (length + 1) / 2)
            later = (share * length - first) / max(1, length - 1)
            share = first if index < setup.num_microbatches else later
        is_watched = context.place(index)[0] < self._watched.get(peer, 0)
        if self._kinds.current.watches_newcomers(index):
            is_watched |= peer in context.decision.contributors and self._confirmed[peer] < RECORD_CHECKS
        return max(share, WATCHED_SHARE) if is_watched else share

    # Checks

    def _ask(self, check: _Check) -> None:
        """Send a check to the best twin that has not been asked yet. If that is not possible, end the check."""
        context = self._context
        peers = self._context.peers
        left_out = {check.route.replicas[check.stage], *check.asked, *self._overruled}
        left_out.update(context.faults.suspended & context.decision.contributors)
        if check.is_unsigned:  # a guest from outside the cluster cannot pull the tensors over direct links
            left_out.update(context.decision.tickets.values())
        replicas = [
            member.peer_id for member in context.view.replicas(check.stage) if member.peer_id in peers.reachable
        ]
        able = [peer for peer in replicas if context.custody.takes_checks(peer, is_disputed=bool(check.disagreeing))]

        contributors = context.decision.contributors
        # Contributors alone convict nobody. So if only they have disagreed, a founder is preferred as the next twin.
        needs_founder = bool(check.disagreeing) and contributors.issuperset(check.disagreeing)
        if needs_founder and check.route.replicas[check.stage] not in contributors:
            # One contributor's word against a founder's GPU is not worth minutes of a holder's CPU.
            needs_founder = context.trust.is_corroborated(check.disagreeing)

        def rank(peer: str) -> tuple[bool, float, bool, bool, bytes]:
            """Return a twin's sort key. The lowest is asked, and the hash breaks ties at random."""
            is_doubtful = peer in self._silent or peer not in context.plan.workers
            is_unlinked = peer in peers.presumed  # a new link costs a handshake
            cannot_decide = needs_founder and peer in contributors
            return (
                cannot_decide,
                context.custody.extra_compute_s(peer),
                is_doubtful,
                is_unlinked,
                digest((check.seed, peer)),
            )

        twin = min(
            (peer for peer in able if peer not in left_out),
            key=rank,
            default="",
        )
        if twin and len(check.asked) < accusers_needed(context.decision) + SPARE_TWINS:
            subject = (context.step_id, check.index, check.route, check.stage)
            is_routine = self._kinds.current.has_routine_checks and not check.disagreeing
            order = CheckOrder(
                *subject,
                context.me.peer_id,
                twin,
                check.seed,
                is_routine=is_routine,
                is_unsigned=check.is_unsigned,
            )
            order = signed(context.proofs, order)
            if self._records.hand_over(order):
                check.asked.append(twin)
                context.send(twin, CheckRequest(context.step_id, order))
                seconds = context.setup.min_timeout_s + context.timeouts.timeout("hop", 2)
                seconds += context.custody.extra_compute_s(twin)
                context.timeouts.after(context.now, ("check", check.seed), seconds, "")
                return
        self._end(check, is_disputed=bool(check.disagreeing))

    @on_message(CheckResult)
    def result(self, peer: str, message: CheckResult) -> None:
        """Act on a twin's result.

        The check ends if the twin agrees, if the member has used local weights, or if rounding may explain the
        difference. The member is accused once enough findings prove it wrong. Otherwise the next twin is asked.
        """
        context = self._context
        check = self._checks.get(message.seed)
        if check is None or check.asked[-1] != peer:
            context.ignore("a late result of a check")
            return
        checked = check.route.replicas[check.stage]
        valid = [
            (answer, finding)
            for answer, finding in message.findings[:2]  # at most the activation and the gradient
            if (answer.peer, finding.twin) == (checked, peer) and is_finding(context.proofs, answer, finding)
        ]
        if any(answer.inner_steps for answer, _ in valid):
            self._compare_local(check, valid)
            return
        is_routine = self._kinds.current.has_routine_checks and not check.disagreeing
        if is_routine and valid and all(is_local(answer, finding) for answer, finding in valid):
            # The twin has used its local weights, and has seen no reason to swap in the common ones.
            self._end(check, is_disputed=False)
            return
        # In all other cases, the twin had to use the common weights.
        valid = [(answer, finding) for answer, finding in valid if not is_local(answer, finding)]
        differing = [(answer, finding) for answer, finding in valid if differs(answer, finding)]
        if valid and not differing:  # the pass is confirmed, so suspicion falls on the twins that have disagreed
            self._confirmed[checked] += 1
            self._slips[checked] = max(0.0, self._slips.get(checked, 0.0) - FORGIVEN)
            self._disputes.agreed(checked)
            if context.custody.overrules_others(peer):
                until = context.step + OVERRULED_ROUNDS * context.setup.averaging.interval
                self._overruled |= dict.fromkeys(check.disagreeing, until)
                self._doubted |= dict.fromkeys(check.disagreeing, until)
            self._watched |= dict.fromkeys(check.disagreeing, context.place(check.index)[0] + WATCHED_STEPS)
            self._end(check, is_disputed=False)
            return
        if differing and not check.disagreeing and self._may_be_rounding(checked, differing):
            self._doubt(checked)
            self._parts.inputs_disputed()
            self._end(check, is_disputed=False)
            return
        if differing or message.other_inputs:
            check.disagreeing.append(peer)
        for answer, finding in differing:
            earlier = check.findings.setdefault(answer, [])
            for others in combinations(earlier, accusers_needed(context.decision) - 1):
                evidence = Evidence(checked, answer, (*others, finding))
                if proves(context.proofs, context.decision, evidence):
                    self._parts.inputs_disputed()
                    self._convictions.accuse(evidence)
                    self._close(check)
                    return
            earlier.append(finding)
        self._ask(check)

    def _may_be_rounding(self, checked: str, differing: list[tuple[SignedAnswer, TwinFinding]]) -> bool:
        """Count a difference from the first twin's result, and return whether an honest member may have caused it."""
        if any(difference(answer, finding) >= GROSS for answer, finding in differing):
            return False
        self._slips[checked] = min(self._slips.get(checked, 0.0) + 1, RECURRING + 1)
        return self._slips[checked] < RECURRING

    def _doubt(self, peer: str) -> None:
        """Check all passes of a member that have the common weights, until the end of the next round."""
        context = self._context
        self._doubted[peer] = context.step + context.setup.rounds.length(context.step) + 1

    def _compare_local(self, check: _Check, findings: list[tuple[SignedAnswer, TwinFinding]]) -> None:
        """End a check with unequal weights. A difference proves nothing, so it only leads to further checks."""
        context = self._context
        checked = check.route.replicas[check.stage]
        differing = [finding for answer, finding in findings if differs(answer, finding)]
        if differing:
            self._doubt(checked)
            self._parts.inputs_disputed()
        if any(map(points_elsewhere, differing)):
            self._watched[checked] = context.place(check.index)[0] + WATCHED_STEPS
            self._unrelated[checked] = self._unrelated.get(checked, 0) + 1
            if self._unrelated[checked] >= UNRELATED_IN_A_ROW:
                self._disputes.report(checked, (check.asked[-1],), in_round=True)
        else:
            self._unrelated.pop(checked, None)
        self._end(check, is_disputed=False)

    @on_timer("check")
    def overdue(self, timer: str, seed: bytes, text: str) -> None:
        """Ask another twin after a timeout, and prefer others to the silent one for a while."""
        check = self._checks[seed]
        self._silent[check.asked[-1]] = self._context.step + WATCHED_STEPS
        self._ask(check)

    def _end(self, check: _Check, *, is_disputed: bool) -> None:
        """End a check without a conviction."""
        context = self._context
        checked = check.route.replicas[check.stage]
        if is_disputed:
            self._parts.inputs_disputed()
            if len(context.view.replicas(check.stage)) > accusers_needed(context.decision):  # the next may convict
                self._watched[checked] = context.place(check.index)[0] + WATCHED_STEPS
            self._disputes.report(checked, tuple(check.disagreeing))
            if check.findings and self._disputes.is_stalemate(check.stage):  # its next passes show whether that lasts
                self._doubt(checked)
                self._disputes.unsettled(checked, check.disagreeing[0], check.stage)
        # Unless several twins disagree, the unusual values become usual. Otherwise, all passes of a wrong replica that
        # nobody can convict would be checked.
        if len(check.disagreeing) <= 1:
            for history, value in check.unusual:
                history.add(value)
        self._close(check)

    def _close(self, check: _Check) -> None:
        """Forget a check. After the last one, let the commit go ahead, unless a conviction is due."""
        self._context.timeouts.cancel(("check", check.seed))
        if self._checks.pop(check.seed, None) is not None and not self._checks and not self._context.checks.evidence:
            self._release()

    # The commit waits for open checks, as twins need the step's weights; but never for long

    def after_checks(self, report: Callable[[], None]) -> None:
        """Call `report` when no check is open and no conviction is due, or after the shortest timeout."""
        context = self._context
        self._held = report
        if not (self._checks or context.checks.evidence):
            self._release()
        elif not context.timeouts.is_running(("held",)):
            seconds = self._kinds.current.time_for_checks_s(self._checks_end_by)
            context.timeouts.after(context.now, ("held",), seconds, "")

    @on_timer("held")
    def held_too_long(self, timer: str, text: str) -> None:
        """Let the commit go ahead without the open checks, and note their twins as silent."""
        for check in self._checks.values():
            self._silent[check.asked[-1]] = self._context.step + WATCHED_STEPS
        self._release()

    def _release(self) -> None:
        report = self._held
        self._drop_held()
        if report is not None:
            report()

    def _drop_held(self) -> None:
        self._held = None
        self._context.timeouts.cancel(("held",))
