"""All that a voter keeps about flowing rounds beyond one slot."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field

from actors.run_events.planning import WorkResumed
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.committed_view import Route
from actors.steps.consensus.contributors import MachineName
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.flow_orders import SumsSource
from actors.steps.consensus.planned_route import Attempt, PlannedRoute, PlanNumber
from actors.steps.consensus.round_trace import AveragedChunks
from actors.steps.open_run.flowing.ledger import RoundLedger
from actors.steps.open_run.flowing.link_shares import SiteLoad, SiteRates
from actors.steps.open_run.flowing.pace import Pace
from actors.steps.open_run.flowing.route_losses import RouteLosses
from actors.steps.open_run.flowing.standings import Standings
from actors.steps.open_run.flowing.useful_uplink import LAB_UPLINK, MBIT
from actors.steps.open_run.holders.site_links import Worker, crossings, link_of
from actors.steps.open_run.trust.judge import enter_fault, tell
from actors.steps.open_run.wire.messages import PassLog, SumFault, SumsRefused
from actors.steps.shared.fault_record import LONGEST_HOLD, REMEMBERED_ROUNDS
from actors.steps.shared.faults import Fault
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.part import Part, on_message
from actors.steps.shared.round_lengths import is_due
from actors.steps.shared.shard_jobs import Purpose
from actors.steps.shared.step_state import StepContext

AT_PACE = 1.5
"""A downlink that would have carried up to this many parts during an average has been busy with it throughout."""
FULL_LINK = 0.6
"""A site's link may be full if tensors were on their way to or from a founder for this share of a round's work."""
SURELY_FULL_LINK = 0.85
PEAK_FADE = 0.8
"""What is left of a site's peak after a round in which its link was surely full."""


@dataclass
class Flight:
    """A microbatch that is released, and neither done nor dropped."""

    route: PlannedRoute
    released_at: float
    has_returned: bool = False
    """Whether its origin says so. It is done once the last stage has told its loss, too."""
    is_inherited: bool = False
    """Whether an earlier leader has released it, so that its time is not known."""
    is_excused: bool = False
    """Whether it was under way while the leader's link was in doubt, so that nobody is blamed for it."""
    extra_s: float = 0.0
    """The further time that it gets because a replica of its route is known to be slow."""


@dataclass
class RunningAverage:
    """What one stage was last told to average."""

    attempt: Attempt
    counts: dict[str, int]
    """Replica -> its microbatches, in the order of the group."""
    weights: dict[str, int]
    cut_for: int
    history: list[AveragedChunks]
    is_broken: bool = False
    accusations: dict[str, frozenset[str]] = field(default_factory=dict)
    """Replica -> those whose slices it has missed for too long."""
    accused_at: float = 0.0
    checker: str = ""
    codec_sums: SumsSource | None = None
    sites: tuple[tuple[str, ...], ...] = ()
    """See `StageParts` for these three."""
    loads: list[SiteLoad] = field(default_factory=list)
    planned_s: float = 0.0
    """The time that it should take if the sites' links are as fast as they are believed to be."""
    began_at: float = 0.0
    ready_at: dict[str, float] = field(default_factory=dict)
    """Replica -> when it has first reported this attempt's average."""

    def was_held_up_by(self, peer: str) -> None:
        """Believe less of the link over which a late member has added chunks."""
        for load in self.loads:
            if load.adds and peer in load.members:
                for rate in load.rates:
                    rate.stalled()
        self.loads = [load for load in self.loads if peer not in load.members]

    def accusers_of(self, peer: str) -> list[str]:
        """Return the replicas that miss a member's slices."""
        return [accuser for accuser, missing in self.accusations.items() if peer in missing]

    @property
    def senders(self) -> set[str]:
        """The replicas with a part."""
        return {peer for peer, count in self.counts.items() if count}

    @property
    def adding_holders(self) -> set[str]:
        """The replicas that add chunks although they have no part."""
        return {peer for peer, weight in self.weights.items() if weight and not self.counts[peer]}


@dataclass
class LedRound:
    """What only the leader knows of a round. A successor begins with the newest plan instead."""

    last_plan: PlanNumber = (0, 0, 0)
    released: int = 0
    flights: dict[tuple[Purpose, int], Flight] = field(default_factory=dict)
    """In the order of their release."""
    done: set[int] = field(default_factory=set)
    spoilt: list[tuple[int, Route]] = field(default_factory=list)
    """The newest microbatches on whose routes a member has refused values that are not finite."""
    validated: dict[int, float] = field(default_factory=dict)
    losses: list[float] = field(default_factory=list)
    """The losses of the steps that are over."""
    ended_steps: int = 0
    record_bytes: int = 0
    """About what the routes of these steps take in the record."""
    holders_since: float = math.inf
    """Since when some stage has had only its holders to compute it."""
    drained_at: float | None = None
    is_settled: bool = False
    """Whether it is fixed whose work counts. From then on, members can only drop out."""
    averages: dict[int, RunningAverage] = field(default_factory=dict)
    stalls: Counter[str] = field(default_factory=Counter)
    """Replica -> the attempts that were given up because of it."""
    founders_ready_at: float | None = None
    refused: set[tuple[int, PlanNumber]] = field(default_factory=set)
    """The stages and attempts that a founder has refused. None of their chunks is kept."""
    handovers: int = 0
    """How often stages were told to take over a codec's sums."""
    handed_at: float = -math.inf
    handover_due: float = -math.inf
    is_cut_off: bool = False
    """Whether the round has waited for the leader's link, and has not gone on since."""
    first_ready_at: dict[int, float] = field(default_factory=dict)
    """Stage -> when the first of its founders had the average of the attempt under way."""
    validation_tries: Counter[int] = field(default_factory=Counter)
    """Validation microbatch -> how often it was released since its last result."""
    skips_validation: bool = False
    refusers: set[str] = field(default_factory=set)
    """The contributors that have refused such values. Their word counts against themselves without a witness."""
    late_steps: dict[str, set[int]] = field(default_factory=dict)
    """Member -> the steps in which it alone has held up microbatches."""
    blameless: set[str] = field(default_factory=set)
    """The members whose work is left out through no fault of theirs."""
    has_stalled: bool = False
    """Whether most of a step was lost, and no single contributor explains that."""


def _full_links(decision: Decision, record: CommitRecord, share: float) -> dict[str, bool]:
    """Return site -> whether its link was busy for this share of a round's work, if its founders have profiles."""
    busy_s: dict[str, float] = {}
    for member in decision.members:
        site = link_of(decision, member.peer_id)
        if site is not None and (profile := record.profiles.get(member.name)):
            busy_s[site] = max(busy_s.get(site, 0.0), profile.sending, profile.receiving)
    return {site: seconds >= share * record.work_seconds for site, seconds in busy_s.items()}


class FlowMemory(Part):
    """Keeps the ledger of the round under way up to date, and what its leader has learned about the members."""

    def __init__(self, context: StepContext) -> None:
        super().__init__(context)
        self.ledger = RoundLedger(context)
        self.led = LedRound()
        self.pace = Pace()
        self.window = 0
        """The microbatches that should be under way, by the pipeline's rate and latency; 0 before the first plan."""
        self.step_s = math.inf
        """The time of a step in the last round, which voters also know if they have not led it."""
        self.late_step = -math.inf
        """The newest step in which microbatches have missed their deadline."""
        self.standings = Standings(context)
        self.route_losses = RouteLosses()
        self.site_rates = SiteRates()
        self.unready: set[str] = set()
        """The listeners without which the last round was committed."""
        self.own_link = OwnLink(context)
        self.owes_validation = False
        """Whether the last round has gone without the validation that was due in it."""

    def open(self, opening: PlanNumber = (0, 0, 0)) -> None:
        """Begin another round, or the same one anew."""
        self.ledger = RoundLedger(self._context, opening)
        self.led = LedRound()

    def decided(self, change: DecisionChange) -> None:
        """Forget a round that is over."""
        if not change.ends_work:
            self.ledger.remove_departed()
            return
        self.open()
        record = change.decision.record
        self.owes_validation = self._lacks_validation(record)
        if record is not None and record.flows and record.work_seconds:
            self.step_s = record.work_seconds / (record.commit - record.step)
        self._note_site_peaks(change.decision)
        self._note_site_floors(change.decision)
        self.site_rates.end_round()
        self.pace.end_round()
        self.standings.end_round()

    def _lacks_validation(self, record: CommitRecord | None) -> bool:
        if record is None or not record.flows or record.validation_loss is not None:
            return False
        setup = self._context.setup
        return is_due(
            setup.train.validate_every, setup.codec_steps.updates_before(record.step), record.commit - record.step
        )

    def _note_site_peaks(self, decision: Decision) -> None:
        """A link with room says nothing against its peak. One that is full at a lower rate has become slower."""
        record = decision.record
        if record is None or not (record.flows and record.work_seconds and decision.has_details):
            return
        work = record.work
        workers = [
            Worker(member.stage, len(work.get(member.name, ())), link_of(decision, member.peer_id))
            for member in decision.members
        ]
        speeds = self._context.speeds
        is_full = _full_links(decision, record, SURELY_FULL_LINK)
        peaks = {}
        for site, times in crossings(self._context.setup.stages, workers).items():
            earlier = speeds.site_peaks.get(site, 0.0) * (PEAK_FADE if is_full.get(site) else 1.0)
            peaks[site] = max(earlier, times * record.tokens / record.work_seconds)
        speeds.site_peaks = peaks

    def _note_site_floors(self, decision: Decision) -> None:
        """A run that was always slow has never shown what a site's link can carry."""
        record = decision.record
        if record is None or not (record.flows and decision.has_details):
            return
        one_way_bytes = max(record.boundary_bytes.values(), default=0) / 2
        floor = LAB_UPLINK * record.tokens / one_way_bytes if one_way_bytes else 0.0
        with_room = (site for site, is_full in _full_links(decision, record, FULL_LINK).items() if not is_full)
        self._context.speeds.site_floors = dict.fromkeys(with_room, floor)

    def plan_adopted(self) -> None:
        """Voters get whole plans, so that any of them can continue the round."""
        context = self._context
        flow = context.plan.flow
        if flow is None or not context.paxos.is_voter:
            return
        if flow.opening != self.ledger.opening:
            self.open(flow.opening)
        self.ledger.add_routes(context.plan.routes)

    def add_log(self, peer: str, log: PassLog) -> None:
        """Take a member's log. That of a founder may have overtaken the opening plan."""
        context = self._context
        if (
            context.plan.flow is None
            and log.opening > self.ledger.opening
            and peer not in context.decision.contributors
        ):
            self.open(log.opening)
        if log.opening == self.ledger.opening:
            if self.led.is_settled and peer not in self.ledger.logs:  # nobody would check its claims any more
                self.ledger.out.add(peer)
            self.ledger.add_log(peer, log)
        else:
            context.ignore("a log of another round")

    def add_downlink(self, peer: str, rate: float) -> None:
        """Take the rate that a member reports with its average; 0 if its downlink has not held it back."""
        context = self._context
        member = context.view.member(peer)
        if member is None or self.led.drained_at is None:
            return
        first_at = self.led.first_ready_at.get(member.stage, context.now)
        if peer in context.decision.contributors and not self.ledger.work_of(peer):
            # Without passes, it has only seen the pace at which others have sent it states and sums.
            if not (context.speeds.has_downlink(peer) or self.standings.probes(peer)):
                return
            is_in_time = context.now <= first_at + context.setup.heartbeat_s
            if is_in_time and rate * (context.now - self.led.drained_at) <= AT_PACE * context.setup.part_bytes:
                rate = 0.0
        context.speeds.learn_downlinks({peer: rate})

    def review_uplinks(self) -> None:
        """Tell those whose link no longer suffices what they would need, and note those who help again."""
        context = self._context
        standings = self.standings
        before = standings.standing_by
        standings.review_uplinks()
        for peer, rate in standings.standing_by.items():
            if peer not in before:
                rates = f"{rate / MBIT:.3g} Mbit/s, and needs {standings.needed_uplink / MBIT:.3g}"
                direction = "downlink" if context.speeds.is_downlink_slower(peer) else "uplink"
                tell(context, peer, f"{Fault.THIN.value}. Its {direction} has {rates} beside the present contributors")
        for peer in before:
            if peer in context.view.peers and standings.cause(peer) is None:
                context.notify(WorkResumed(context.step, context.name(peer)))

    @on_message(SumsRefused)
    def sums_refused(self, sender: str, message: SumsRefused) -> None:
        """All voters remember wrong sums. The leader also tells their owner, and its stage averages anew."""
        context = self._context
        peer = message.peer
        member = context.view.member(peer)
        founder = context.view.member(sender)
        assert founder is not None
        is_repeated = (founder.stage, message.attempt) in self.led.refused
        self.led.refused.add((founder.stage, message.attempt))
        if member is None or member.stage != founder.stage or is_repeated:
            return
        if message.fault is SumFault.WRONG:
            self.standings.adding_nothing[peer] = math.inf
        elif message.fault is SumFault.OVERSIZED:  # that is only a guess at the culprit
            self.standings.adding_nothing.setdefault(peer, LONGEST_HOLD)
        if context.leader.peer_id != context.me.peer_id:
            return
        if message.fault is SumFault.OVERSIZED:
            self.suspend(peer, Fault.OVERSIZED)
        elif message.fault is SumFault.WRONG:
            self.ledger.out.add(peer)
            reason = f"{founder.name} has found its sums of the average wrong, so it adds no chunks any more"
            tell(context, peer, reason)
            enter_fault(context, peer, Fault.EXCLUDED, "its sums were wrong")
        elif peer in context.decision.contributors:
            self.standings.adding_nothing.setdefault(peer, REMEMBERED_ROUNDS)
            self.suspend(peer, Fault.UPLINK)

    def leave_out(self, peer: str, reason: str, fault: Fault | None = Fault.UNFINISHED) -> None:
        """Go on without a member's work of this round, tell it why, and enter its fault if it has one."""
        if peer in self.ledger.out:
            return
        self.ledger.out.add(peer)
        tell(self._context, peer, reason)
        if fault is None:
            self.led.blameless.add(peer)
        else:
            enter_fault(self._context, peer, fault)

    def suspend(self, peer: str, cause: Fault) -> None:
        """Go on without a member's work of this round, for a fault that suspends at once."""
        enter_fault(self._context, peer, cause)
        self.ledger.out.add(peer)


# When nearly all contributors fall silent at once, the leader suspects its own link, and waits for them.


FEWEST = 3
"""The machines of fewer people may well vanish together."""
WITNESSES = 1 / 8
"""The link works while more than this share of them is heard. A few may sit in the lab's own network."""
SILENT_HEARTBEATS = 2.5
"""It is in doubt after this time, which is before gossip or a deadline of the average blames anybody."""
PATIENCE_TIMEOUTS = 6.0
REFILL = 0.05
"""The leader waits for up to this many minimum timeouts at once, and for this share of all time. One person with nearly
all seats could otherwise stop the run by keeping silent."""


class OwnLink:
    """The leader calls `review` several times in a heartbeat, and asks those for a sign of life that it returns."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._patience_s = PATIENCE_TIMEOUTS * context.setup.min_timeout_s
        self._reviewed_at = -math.inf
        self._worked_at = -math.inf
        self._polled_at = -math.inf
        self._polls = 0
        self._has_given_up = False
        self.back_at: float | None = None
        """When the link has come back, while the leader still waits."""
        self.is_suspect = False
        """Whether the leader waits: it removes nobody, and lets no deadline pass."""

    def review(self) -> list[str]:
        """Look who was heard, and return whom to ask."""
        context = self._context
        setup = context.setup
        passed_s = context.now - self._reviewed_at
        self._reviewed_at = context.now
        if passed_s > setup.heartbeat_s:  # it has not led meanwhile, so nobody had a reason to talk to it
            self._worked_at = context.now
            self.is_suspect = False
        self._patience_s += -passed_s if self.is_suspect else REFILL * passed_s
        self._patience_s = min(self._patience_s, PATIENCE_TIMEOUTS * setup.min_timeout_s)
        contributors = sorted(context.view.peers & context.decision.contributors)
        witnesses = 1 + int(WITNESSES * len(contributors))
        heard = sorted(context.peers.heard_at.get(peer, -math.inf) for peer in contributors)
        self._worked_at = max(self._worked_at, heard[-witnesses] if len(heard) >= FEWEST else context.now)
        if context.now - self._worked_at >= setup.heartbeat_s and self._people(contributors) < FEWEST:
            self._worked_at = context.now
        silent_s = context.now - self._worked_at
        if silent_s <= SILENT_HEARTBEATS * setup.heartbeat_s:
            self._has_given_up = False
            self.back_at = context.now if self.back_at is None else self.back_at
        elif not self._has_given_up:
            self.is_suspect = True
            self.back_at = None
        if self.is_suspect and self._patience_s <= 0:
            self.is_suspect = False
            self._has_given_up = True
        if silent_s < setup.heartbeat_s or context.now < self._polled_at + setup.heartbeat_s / 2 or self.is_suspect:
            return []
        is_repeated = self._polled_at > self._worked_at
        self._polled_at = context.now
        self._polls += 1
        reachable = [peer for peer in contributors if peer in context.peers.reachable]
        return reachable if is_repeated else context.some_of(reachable, 2 * witnesses, self._polls)

    def _people(self, contributors: list[str]) -> int:
        names = map(self._context.name, contributors)
        return len({machine.person if (machine := MachineName.parse(name)) else name for name in names})
