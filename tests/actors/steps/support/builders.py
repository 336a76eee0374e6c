"""Building blocks of tests of the step protocol: views, decisions, reports, contexts, and a participant driven by hand.

Peers are single letters; the member "a" has the name "A". Every generation is 1 by default.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from actors.steps.consensus.acceptor_state import AcceptorState
from actors.steps.consensus.commit_record import CommitRecord, Traffic
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import Decision, MemberReport
from actors.steps.consensus.leader_messages import Plan, ReadyToCommit
from actors.steps.consensus.membership_messages import AdmissionRequest, StageRequest, StateAttestation
from actors.steps.consensus.messages import Decided, Promise
from actors.steps.consensus.paxos import PaxosInstance
from actors.steps.consensus.planned_route import PlannedRoute, PlanNumber, RouteTable
from actors.steps.extension import extensions_of
from actors.steps.pipeline.member_reports import MemberReports
from actors.steps.pipeline.messages import MicrobatchDone
from actors.steps.protocol import StepProtocol
from actors.steps.recovery.admission_queue import AdmissionQueue
from actors.steps.shared import effects, events
from actors.steps.shared.setup import StepSetup
from actors.steps.shared.shard_jobs import JobKind, Purpose
from actors.steps.shared.step_state import StepContext
from actors.steps.shared.timers import AdaptiveTimeouts
from tests.actors.steps.support.signatures import PeerSignatures, as_sent, proofs_of
from tests.worlds.steps.setups import new_setup

CONFIG = "same"


def step_setup(**changes: Any) -> StepSetup:
    """Two stages, four microbatches of ten tokens, a shortest timeout of ten seconds and a heartbeat of one."""
    values: dict[str, Any] = {
        "stages": 2,
        "steps": 100,
        "num_microbatches": 4,
        "tokens_per_microbatch": 10,
        "max_in_flight": 4,
        "validate_every": 0,
        "validation_microbatches": 0,
        "max_grad_norm": 0.0,
        "learning_rate": lambda step: 0.1,
        "config_hash": CONFIG,
        "min_timeout_s": 10.0,
        "heartbeat_s": 1.0,
        "rebalance": False,
    }
    return new_setup(**{**values, **changes})


def voters(**stages: int) -> tuple[Voter, ...]:
    """voters(a=0, b=1): members of these stages."""
    return tuple(Voter(peer, 1, peer.upper(), stage) for peer, stage in sorted(stages.items()))


def commit_record(step: int, **changes: Any) -> CommitRecord:
    """Of a step in which nothing remarkable happened."""
    values: dict[str, Any] = {
        "step": step,
        "commit": step + 1,
        "loss": 1.0,
        "grad_norm": 1.0,
        "clip_factor": 1.0,
        "lr": 0.1,
        "tokens": 40,
        "seconds": 1.0,
        "validation_loss": None,
        "leader": "A",
        "counted": {},
        "hashes": {},
        "throughput": {},
        "boundary_bytes": {},
        "averaging_bytes": 0,
        "control_bytes": 0,
    }
    return CommitRecord(**{**values, **changes})


def decision_of(members: Iterable[Voter], slot: int = 5, step: int = 3, view: int = 2, **changes: Any) -> Decision:
    """A change of view in slot 5, in step 3: slot 6 is to be decided, whose ballot 0 is the first member's of three."""
    members = tuple(sorted(members))
    values: dict[str, Any] = {"assignments": {m.peer_id: (m.stage,) for m in members}, **changes}
    return Decision(slot, view, members, step, **values)


def commit_of(members: Iterable[Voter], slot: int = 5, step: int = 3, view: int = 2, **changes: Any) -> Decision:
    """The commit that leads to `step`, made by all members, which all have the corpus."""
    members = tuple(sorted(members))
    record = commit_record(step - 1, sources=[m.name for m in members], view=view, slot=slot)
    values = {"record": record, "holders": tuple(m.peer_id for m in members), "averages": {0: "x", 1: "y"}, **changes}
    return decision_of(members, slot, step, view, **values)


def report_of(held: int = 3, counted: Iterable[int] = (), **changes: Any) -> MemberReport:
    """Of a member that holds commit 3."""
    report = MemberReport(1, held, dict.fromkeys(counted, 1.0), 0.0, True, CONFIG)
    return replace(report, **changes)


def plan_of(
    slot: int, ballot: int, number: int, train: Mapping[str, Iterable[int]], workers: Iterable[str], step: int = 3
) -> Plan:
    """A plan for a run of one stage, whose members are the first letters. `train`: origin -> microbatches."""
    rows: dict[int, tuple[int, ...]] = {
        index: (slot, ballot, number, *2 * (ord(peer) - ord("a"),)) for peer, part in train.items() for index in part
    }
    return Plan(slot, ballot, number, step, RouteTable(rows), tuple(workers), ())


def origins_in(plan: Plan) -> dict[str, tuple[int, ...]]:
    """Origin -> its microbatches in training."""
    found: dict[str, tuple[int, ...]] = {}
    for index, row in plan.routes.train.items():
        peer = chr(ord("a") + row[3])
        found[peer] = (*found.get(peer, ()), index)
    return found


def done_by(
    index: int,
    *replicas: str,
    step_id: int = 3,
    loss: float = 1.0,
    purpose: Purpose = Purpose.TRAIN,
    plan: PlanNumber = (0, 0, 0),
) -> MicrobatchDone:
    """A microbatch has passed these replicas, of which the first is its origin."""
    return MicrobatchDone(step_id, index, purpose, loss, PlannedRoute(plan, replicas[0], replicas))


def join_of(peer: str, stage: int, slot: int = 5, held: int = 3, **changes: Any) -> AdmissionRequest:
    """A joiner that holds commit 3."""
    return AdmissionRequest(slot, peer.upper(), stage, report_of(held, parameter_hash="p", **changes))


def enlist_of(peer: str, wish: int = -1, memory: int = 0, **changes: Any) -> StageRequest:
    """A participant without a stage."""
    return replace(StageRequest(5, 1, peer.upper(), wish, memory, CONFIG), **changes)


def prepared_of(
    counted: Iterable[int] = (),
    average: str = "avg",
    squares: float = 0.0,
    parameters: str = "p",
    at: tuple[int, int, int] = (6, 0, 2),
    **changes: Any,
) -> ReadyToCommit:
    """`at`: slot, ballot and number of the order."""
    report = ReadyToCommit(*at, average, squares, parameters, tuple(counted), 0.0, Traffic())
    return replace(report, **changes)


def context_of(
    decision: Decision, me: str = "a", usable: str | None = None, now: float = 0.0, **changes: Any
) -> StepContext:
    """Shared state of a member that reaches all the others, or those in `usable`."""
    mine = decision.view.member(me) or Voter(me, 1, me.upper(), -1)
    paxos = PaxosInstance(me, 1, decision)
    context = StepContext(step_setup(**changes), mine, paxos, proofs_of(me), AdaptiveTimeouts(10.0), now=now)
    extensions_of(context)
    context.peers.reachable = (
        set(usable) if usable is not None else {member.peer_id for member in decision.members} | {me}
    )
    return context


def survey_of(context: StepContext, **reports: MemberReport) -> MemberReports:
    """What a leader knows after these reports."""
    member_reports = MemberReports(context)
    for peer, report in reports.items():
        member_reports.reports[peer] = report
        member_reports.take(peer, report)
    return member_reports


def waiting_of(context: StepContext, **asked: Any) -> AdmissionQueue:
    """Each has asked for something: waiting_of(context, x=join_of("x", 0))."""
    waiting = AdmissionQueue(context)
    for peer, message in asked.items():
        waiting.receive(peer, message)
    return waiting


def vouch_for(waiting: AdmissionQueue, peer: str, commit: int = 3, generation: int = 1) -> None:
    """A replica has compared its parameters with the joiner's."""
    waiting.receive("a", StateAttestation(6, 0, peer, generation, commit))


def sent[M](done: Iterable[effects.Effect], kind: type[M]) -> list[tuple[str, M]]:
    """(To whom, message) of one kind."""
    return [(one.to, one.message) for one in done if isinstance(one, effects.Send) and isinstance(one.message, kind)]


def reported[M](done: Iterable[effects.Effect], kind: type[M]) -> list[M]:
    """Typed events of one class that are reported to the user."""
    return [one.event for one in done if isinstance(one, effects.Notify) and isinstance(one.event, kind)]


def notes(done: Iterable[effects.Effect], kind: str) -> list[str]:
    """Sentences of the run events of one kind."""
    return [one.event.sentence for one in done if isinstance(one, effects.Notify) and one.event.kind == kind]


class Desk:
    """One participant with shards that answer at once. Other peers are whoever the test says.

    Args:
        me: whose desk it is.
        decision: the newest one that it knows; None for a process that knows nothing.
        up: peers that can be reached; all other members where nothing is said.
        held: commit that the shards hold; that of the decision where nothing is said, -1 for no shards.
        vote: what an earlier process left on the disk, in place of being told the decision.
        life: of this process.
        stage: of a process that is no member.
        spare: whether it stands by.
        works: whether its shards compute what they are given; the rest they do in any case.
    """

    def __init__(
        self,
        me: str,
        decision: Decision | None,
        up: Iterable[str] | None = None,
        held: int | None = None,
        vote: AcceptorState | None = None,
        generation: int = 1,
        stage: int = -1,
        spare: bool = False,
        works: bool = False,
        **changes: Any,
    ) -> None:
        known = decision.view.member(me) if decision is not None else None
        voter = Voter(me, generation, me.upper(), known.stage if known is not None else stage)
        self.signed = True
        """Whether the owner has signed whatever is shown."""
        setup = step_setup(**changes)
        own, signed = PeerSignatures(me), lambda message: self.signed
        self.core = StepProtocol(setup, voter, (), Traffic, own, 0.0, signed, vote=vote, spare=spare)
        self.now, self.works = 0.0, works
        self.applies = True
        """Whether an update is in the shards as soon as it is asked for."""
        self.exports = True
        """Whether they hand out their gradient as soon as it is asked for."""
        self.counted: set[int] = set()
        """What the shards hold."""
        self.performed: list[list[effects.Effect]] = []
        """What every event has led to, in order."""
        members = [m.peer_id for m in decision.members] if decision is not None else []
        self.begun: list[effects.Effect] = []
        """What it did as soon as it knew the decision."""
        if held != -1:
            self.give(events.ShardsReady("p", 1, True, 4, 5))
            self.core.context.held.commit = decision.step if held is None and decision is not None else held or 0
            self.core.context.held.parameter_hash = "p"
        for peer in members if up is None else up:
            if peer != me:
                self.begun += self.give(events.PeerUp(peer))
        if decision is not None and vote is None:
            self.begun = self.hear("elsewhere", Decided(decision))

    def give(self, event: events.Event) -> list[effects.Effect]:
        """Handle an event, and the answers of the shards; return all effects."""
        done = list(self.core.handle(self.now, event))
        self.performed.append(list(done))
        for effect in list(done):
            answer = self._shards(effect)
            if answer is not None:
                done += self.give(answer)
        return done

    def hear(self, peer: str, message: object) -> list[effects.Effect]:
        """A message arrives."""
        *before, last = as_sent(self.core.context, peer, message)
        for event in before:
            self.give(event)
        return self.give(last)

    def lose(self, peer: str, *, gone: bool = True, polite: bool = False) -> list[effects.Effect]:
        """A peer is held dead, or merely cannot be reached."""
        return self.give(events.PeerLost(peer, "it does not answer", gone, polite))

    def wait(self, seconds: float) -> list[effects.Effect]:
        """Let time pass, with a tick whenever one is due."""
        until, done = self.now + seconds, list[effects.Effect]()
        while (due := self.core.next_deadline()) is not None and due <= until:
            self.now = max(self.now, due)
            done += self.give(events.Tick())
        self.now = until
        return done

    @property
    def paxos(self) -> PaxosInstance:
        """Its votes."""
        return self.core.context.paxos

    def _shards(self, effect: effects.Effect) -> events.Event | None:
        match effect:
            case effects.Compute(job) if self.works:
                if job.kind in (JobKind.LOSS, JobKind.BACKWARD):
                    self.counted.add(job.index)
                return events.Computed(job, ("tensor",), float(job.index), 0.1)
            case effects.ExportGradient(step, number) if self.exports:
                return events.GradientExported(step, number, np.ones(4, np.float32), frozenset(self.counted))
            case effects.Discard():
                self.counted.clear()
            case effects.ApplyUpdate(step) if self.applies:
                self.counted.clear()
                return events.Applied(step, "p")
        return None


def lead(desk: Desk, reports: Mapping[str, MemberReport]) -> list[effects.Effect]:
    """These members promise to follow the desk's participant."""
    done: list[effects.Effect] = []
    for peer, report in reports.items():
        slot, ballot = desk.paxos.slot, desk.paxos.promised
        done += desk.hear(peer, Promise(slot, ballot, None, report))
    return done


def leading(decision: Decision, workers: str, **changes: Any) -> Desk:
    """ "a" leads without shards of its own; the workers have promised, hold the parameters and have counted nothing."""
    desk = Desk("a", decision, held=-1, **changes)
    desk.begun += lead(desk, {peer: report_of(decision.step) for peer in workers})
    return desk
