"""A training run in virtual time: the step protocol of real participants, with an exact model and with faults.

`invariants` says what must hold and when a run cannot finish, `fault_injector` what can go wrong.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, cast

from actors.interface.fault_schedule import Fault
from actors.steps.averaging.messages import GradientSlice
from actors.steps.consensus.commit_record import CommitRecord, Traffic
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.decision import FEW
from actors.steps.consensus.membership_messages import RemoveVoters
from actors.steps.consensus.schema import Channel, Message
from actors.steps.direct.messages import Loan
from actors.steps.open_run.settings import has_holders
from actors.steps.protocol import StepProtocol
from actors.steps.recovery.transfer_messages import StateChunk, TransferKind
from actors.steps.shared import effects, events
from actors.steps.shared.setup import ConsensusConfig, StepSetup
from actors.steps.shared.shard_jobs import ChunkOf, Payload, Tensors, TokensOf
from orchestrator.testing.faults import WorldFault
from orchestrator.testing.home import DOWN
from orchestrator.testing.network import Quality
from orchestrator.testing.stub_crypto import StubCrypto
from sharding.config import AveragingConfig, LayoutConfig
from tests.worlds.nodes import Node, World
from tests.worlds.steps.exact_model import LAYOUT
from tests.worlds.steps.fault_injector import FaultInjector, ScheduleInjector
from tests.worlds.steps.invariants import Invariants, why_unrecoverable
from tests.worlds.steps.part_order import shuffle_parts
from tests.worlds.steps.passes import tokens_of
from tests.worlds.steps.peer_oracle import PeerOracle
from tests.worlds.steps.setups import new_setup
from tests.worlds.steps.shards import Shards
from tests.worlds.steps.storage import Storage
from tests.worlds.steps.stores import CheckpointStore, Disks
from tests.worlds.trace import Trace

REPAIRS = ("reset", "rerouted", "excluded", "averaging", "damaged", "refused", "leader", "resigned", "slow")
"""Kinds of events that say that something was repeated or refused."""
UNRECOVERABLE_S = {"majority lost": 20.0, "stage lost": 100.0}
"""A run has to be unrecoverable for this long before it is given up: a decision that is on its way may name other
voters, and a participant may be fetching the state of a stage."""
OFFLOAD_S = 0.05
"""Offloaded work takes up to this long, so that messages and other work overtake it."""
HEADER_BYTES = 300
"""Stands for the size of a message without its tensors, because these worlds encode nothing."""


def step_setup(stages: int, **changes: Any) -> StepSetup:
    """A small run."""
    values: dict[str, Any] = {
        "stages": stages,
        "steps": 4,
        "num_microbatches": 6,
        "tokens_per_microbatch": 4,
        "max_in_flight": 3,
        "validate_every": 2,
        "validation_microbatches": 2,
        "max_grad_norm": 0.0,
        "learning_rate": lambda step: 0.1,
        "config_hash": "same",
        "min_timeout_s": 10.0,
        "heartbeat_s": 1.0,
        "smallest_chunk": 2,
        "gradient_layouts": (LAYOUT,) * stages,
    }
    return new_setup(**{**values, **changes})


def few_for(seed: int) -> int:
    """Return `StepSetup.few`: in a third of the worlds, decisions travel as in a large run."""
    return random.Random(f"thin {seed}").choice([0, FEW, FEW])


def draws_direct_links(seed: int, changes: Mapping[str, Any]) -> bool:
    """Return `StepSetup.has_direct_links`: true in half of the worlds whose changes to the setup allow them."""
    averaging = changes.get("averaging", AveragingConfig())
    has_liars = changes.get("consensus", ConsensusConfig()).liars > 0
    are_allowed = not (has_liars or averaging.has_local_steps or averaging.bits < 32)
    return are_allowed and random.Random(f"direct {seed}").random() < 0.5


def _owner_signed(message: RemoveVoters) -> bool:
    """Only the owner removes voters in these worlds."""
    return True


class StepWorld(World[StepProtocol]):
    """Participants of one run.

    Args:
        seed: replays everything.
        layout: replicas of each stage. The holders of `setup.layout` come on top, named like `s0h1`.
        quality: of the network.
        trace: records what happens.
        make: the class of the participants' protocol; planted bugs come in here.
        meddle: returns the effects that are carried out instead of one of a participant, which is named.
        compute_s: mean time of a microbatch at one stage.
        without_corpus: names of participants that have no training data.
        durable: whether disks keep anything when a process dies.
        liar: name of a participant that may break the rules; the others must not.
        layout_config: replaces `setup.layout`, as for an open run.
        setup: replaces the whole setup.
        changes: to `step_setup`.
    """

    def __init__(
        self,
        seed: int,
        layout: Iterable[int],
        quality: Quality | None = None,
        trace: Trace | None = None,
        make: type[StepProtocol] = StepProtocol,
        meddle: Callable[[str, Any], list[Any]] | None = None,
        compute_s: float = 0.3,
        without_corpus: Collection[str] = (),
        durable: bool = True,
        liar: str = "",
        layout_config: LayoutConfig | None = None,
        setup: StepSetup | None = None,
        **changes: Any,
    ) -> None:
        super().__init__(seed, quality or Quality(0.02, 0.02), events.Tick, trace)
        replicas = list(layout)
        self.setup = step_setup(len(replicas), **changes)
        if layout_config is not None:
            self.setup = replace(self.setup, layout=layout_config)
        self.setup = setup or self.setup
        self.liar = liar
        self._make = partial(make, arrange=partial(shuffle_parts, random.Random(f"parts {seed}")))
        self._meddle = meddle
        self.members = tuple(
            sorted(
                Voter(self._new_key(), 0, f"s{stage}r{replica}", stage)
                for stage, count in enumerate(replicas)
                for replica in range(count)
            )
        )
        self._generations = {member.peer_id: 1 for member in self.members}
        """Peer -> number of its process."""
        self._first_stages = {member.peer_id: member.stage for member in self.members}
        self._secrets: dict[str, bytes] = {}
        """Peer -> the key with which it signs."""
        self._holders: set[str] = set()

        self.disks = Disks(durable)
        self.store = CheckpointStore(self.setup.stages, self.violation)
        self.invariants = Invariants(self.nodes, self.setup, self.disks, self.violation, liar)
        self.shards = Shards(self, self.disks, self.invariants, compute_s, without_corpus, seed)
        self.storage = Storage(self, self.shards, self.disks, self.store, self.invariants)
        self.peers = PeerOracle(self, self._generations)
        self.faults = FaultInjector(self, self.shards, self.peers, self.arrive)
        self._schedule: ScheduleInjector | None = None
        self.after_event: Callable[[Node[StepProtocol]], None] | None = None
        """Called whenever a participant has handled an event."""

        self.decided = self.invariants.decided
        """Step -> its record."""
        self.committed_at: dict[int, float] = {}
        """Step -> when the first participant committed it."""
        self.commit_times: dict[tuple[int, int], float] = {}
        """The same by rollbacks before it and step, so with the steps that were repeated."""
        self.finished: set[str] = set()
        """Names of participants that know that the run is complete."""
        self.failures: dict[str, str] = {}
        """Name -> why the run ended there."""
        self.notes: Counter[str] = Counter()
        """Events that participants reported, by kind."""
        self.said: list[tuple[float, str, str, str]] = []
        """Time, participant, kind and text of each."""
        self._ignored: Counter[str] = Counter()
        """Messages that dead processes had ignored, by reason."""
        self._started = False
        """Whether the run's members had agreed that they are all there."""
        self._begin()

    def _begin(self) -> None:
        """Start the run's first members."""
        self._add_holders()
        for member in self.members:
            me = Voter(member.peer_id, 1, member.name, member.stage)
            signatures = self._signatures(me.peer_id)
            spare = me.peer_id in self._holders
            core = self._make(self.setup, me, self.members, Traffic, signatures, 0.0, _owner_signed, 0, None, spare)
            self.add(member.peer_id, member.name, core)
        for node in self.nodes.values():
            self.shards.build(node)
        self.peers.review(at_once=True)

    def _add_holders(self) -> None:
        for stage in range(self.setup.stages):
            for number in range(self.setup.layout.holders_of(stage)):
                peer = self._new_key()
                self._holders.add(peer)
                self._generations[peer] = 1
                self._first_stages[peer] = stage
                self.members = tuple(sorted((*self.members, Voter(peer, 0, f"s{stage}h{number}", stage))))

    def _new_key(self) -> str:
        """A peer id, short enough to be read in a trace."""
        return f"id-{self.kernel.rng.randbytes(4).hex()}"

    def _setup_of(self, name: str) -> StepSetup:
        """The settings of a participant that arrives or restarts."""
        return self.setup

    def _signatures(self, peer: str) -> StubCrypto:
        self._secrets.setdefault(peer, peer.encode())
        return StubCrypto(self._secrets, peer)

    # --- faults and newcomers ------------------------------------------------------------------------------------

    def begin(self, fault: WorldFault) -> None:
        """Let a fault happen now."""
        self.faults.begin(fault)

    def schedule(self, faults: Sequence[Fault]) -> None:
        """Let the faults of a user's schedule happen; seconds count from now."""
        self._schedule = ScheduleInjector(self, self.faults, self.invariants, faults)
        self.after_event = self._schedule.after_event

    def missing(self) -> list[str]:
        """Faults of the schedule that have not happened."""
        return self._schedule.missing() if self._schedule is not None else []

    def arrive(self, name: str, memory: int = 0, *, spare: bool = False) -> Node[StepProtocol]:
        """Let a participant without a stage join; `memory` is what it has for one, in bytes, or 0 if unknown."""
        peer = self._new_key()
        self._generations[peer] = 1
        self._first_stages[peer] = -1
        me = Voter(peer, 1, name, -1)
        signatures = self._signatures(peer)
        setup = self._setup_of(name)
        core = self._make(setup, me, (), Traffic, signatures, self.now, _owner_signed, memory, None, spare)
        node = self.add(peer, name, core)
        self.shards.build(node)
        self.say(node, ("arrives",))
        self.give(node, events.Tick())
        return node

    def crash(self, node: Node[StepProtocol], *, machine: bool = False) -> None:
        """Kill a process, and with it its shards."""
        self.shards.state_lost = True
        super().crash(node, machine=machine)

    def reborn(self, node: Node[StepProtocol], *, memory: bool) -> StepProtocol:
        """The next process of a participant. It knows its key, whether the run had begun, and what its disk kept."""
        before = node.core.context
        self._ignored += before.ignored
        self._generations[node.peer] += 1
        self.finished.discard(node.name)
        self.disks.process_died(node.peer)
        saved = self.disks.acceptor_states.get(node.peer)
        if saved is None:
            me = Voter(node.peer, self._generations[node.peer], node.name, self._first_stages[node.peer])
        else:
            me = Voter(node.peer, saved.generation, node.name, saved.decision.assignments[node.peer][-1])
        members = () if self.decided or self._started else self.members
        signatures = self._signatures(node.peer)
        spare = before.process.spare and has_holders(self.setup.layout)
        return self._make(
            self._setup_of(node.name), me, members, Traffic, signatures, self.now, _owner_signed, 0, saved, spare
        )

    def restart(self, node: Node[StepProtocol], *, memory: bool) -> None:
        """Start a new process of the same identity, and build its shards."""
        self.peers.forget(node.peer)
        super().restart(node, memory=memory)
        self.shards.build(node)
        self.peers.review()

    # --- effects -------------------------------------------------------------------------------------------------

    def give(self, node: Node[StepProtocol], event: Any) -> None:
        """Let a participant handle an event, and check its newest decision."""
        super().give(node, event)
        self.invariants.check_assignments(node)
        if self.after_event is not None:
            self.after_event(node)

    def perform(self, node: Node[StepProtocol], effect: Any) -> None:
        """Carry out an effect, or what `meddle` makes of it."""
        if self._schedule is not None:
            self._schedule.before_effect(node, effect)
        if (liar := self.faults.liars.get(node.name)) is not None:
            meddled = liar.instead(effect, node.core.context)
        else:
            meddled = [effect] if self._meddle is None else self._meddle(node.name, effect)
        for one in meddled:
            self._perform(node, one)

    def _perform(self, node: Node[StepProtocol], effect: effects.Effect) -> None:
        self._started = self._started or node.core.started
        match effect:
            case effects.Send():
                self.invariants.check_saved(node, effect.message)
                self._send(node, effect)
            case (
                effects.Compute()
                | effects.Recompute()
                | effects.Cheat()
                | effects.InnerStep()
                | effects.ExportGradient()
                | effects.Discard()
                | effects.ApplyUpdate()
                | effects.HashParameters()
                | effects.ExportState()
                | effects.StoreChunk()
                | effects.LoadState()
                | effects.ReleaseTensors()
                | effects.AverageGradient()
                | effects.Lend()
                | effects.BorrowAverage()
            ):
                self.shards.perform(node, effect)
            case effects.OpenLink() | effects.CloseLink() | effects.FetchTensor() | effects.AbortAverage():
                self.shards.links.perform(node, effect)
            case effects.SaveAcceptorState(state):
                self.disks.acceptor_states[node.peer] = state
            case effects.SaveSnapshot() | effects.LoadSnapshot() | effects.DeleteSnapshot():
                self.storage.perform_snapshot(node, effect)
            case (
                effects.SavePart()
                | effects.FinalizeStage()
                | effects.CommitCheckpoint()
                | effects.ListCheckpoints()
                | effects.FetchCheckpoint()
            ):
                self.storage.perform_checkpoint(node, effect)
            case effects.RestartShards(reason):
                self.shards.lose(node, reason)
            case effects.GiveWay():
                self.kernel.after(0.0, self.deliver, node, node.generation, events.Resumed())
            case effects.Offload():
                self.kernel.after(self.kernel.rng.uniform(0.0, OFFLOAD_S), self._offload, node, node.generation, effect)
            case effects.ServeStage():
                self.shards.build(node)
            case effects.Committed(record, b""):
                self._committed(node, record)
            case effects.Committed(record):
                self.invariants.check_committed(node, record, whole=False)
                self.committed_at.setdefault(record.step, self.now)
                self.commit_times.setdefault((record.era, record.step), self.now)
            case effects.DecisionTaken(proven):
                self.invariants.check_roster(node, proven.decision)
            case _:
                self._report(node, effect)

    def _offload(self, node: Node[StepProtocol], generation: int, effect: effects.Offload) -> None:
        self.deliver(node, generation, events.OffloadDone(effect.number, effect.work()))

    def _report(self, node: Node[StepProtocol], effect: effects.Effect) -> None:
        match effect:
            case effects.Departed():
                self.kernel.after(0.0, super().crash, node)
            case effects.Notify(event):
                self.notes[event.kind] += 1
                self.said.append((self.now, node.name, event.kind, event.sentence))
            case effects.Failed(reason):
                self.failures[node.name] = reason
            case effects.Finished():
                self.finished.add(node.name)
            case _:
                return
        self.say(node, effect)

    def _send(self, node: Node[StepProtocol], effect: effects.Send) -> None:
        message = effect.message
        if isinstance(effect.payload, TokensOf) and not self.shards.has_corpus(node):
            raise self.violation(f"{node.name} originates a microbatch without the corpus")
        if isinstance(message, GradientSlice | Loan) or (
            isinstance(message, StateChunk) and message.part is TransferKind.STATE
        ):  # whoever has all averages has the parameters
            self.invariants.check_share(effect.to, node.core.stage, node)
        if isinstance(message, StateChunk | Loan):
            self.invariants.check_provided(node, effect.to)
        target = self.nodes.get(effect.to)
        if target is None or not self.peers.is_up(node.peer, effect.to):
            return
        self.say(node, (target.name, message))
        if target.condition in DOWN:
            return
        event = events.Received(node.peer, message, _tensors(effect.payload))
        nbytes = self.bytes_of(node, effect.to, event) if self.network.sites else 0
        channel = cast("Message", message).channel
        if nbytes and channel is not Channel.CONTROL:
            arrived = partial(self.transferred, node, target, target.generation, event, nbytes)
            self.network.transfer(node.peer, effect.to, nbytes, arrived, background=channel is Channel.CATCH_UP)
            return
        for at in self.network.arrivals(self.now, node.peer, effect.to, nbytes):
            self.kernel.at(at, self.deliver, target, target.generation, event)

    def bytes_of(self, sender: Node[StepProtocol], receiver: str, event: events.Received) -> int:
        """Return what a message takes of the links of sites. A world that stands for a larger model has more."""
        return HEADER_BYTES + sum(getattr(tensor, "nbytes", 0) for tensor in event.tensors)

    def transferred(
        self,
        sender: Node[StepProtocol],
        target: Node[StepProtocol],
        generation: int,
        event: events.Received,
        nbytes: int,
        seconds: float,
    ) -> None:
        """Deliver a message with tensors, whose bytes were under way for so many seconds."""
        if not self.network.blocked(sender.peer, target.peer):
            self.deliver(target, generation, event)

    def _committed(self, node: Node[StepProtocol], record: CommitRecord) -> None:
        self.say(node, record)
        self.peers.repeat(node)
        self.invariants.check_committed(node, record)
        self.committed_at.setdefault(record.step, self.now)
        self.commit_times.setdefault((record.era, record.step), self.now)

    def stage(self, node: Node[StepProtocol]) -> int:
        """The stage that a participant serves; -1 for none."""
        return node.core.stage

    @property
    def repairs(self) -> Counter[str]:
        """How often something was repaired or refused that a failure-free run does not repair or refuse.

        A second check may repair a bug, so that it breaks no invariant. Then a number here leaves its range.
        """
        ignored = sum((node.core.context.ignored for node in self.nodes.values()), self._ignored)
        reported = {kind: self.notes[kind] for kind in REPAIRS}
        return Counter({**reported, **{f"ignored: {reason}": count for reason, count in ignored.items()}})

    # --- the end -------------------------------------------------------------------------------------------------

    def why_unrecoverable(self) -> str:
        """Why this run can never finish; empty if it can."""
        return why_unrecoverable(list(self.nodes.values()), self.setup, self.disks, self.store)

    def settle(self, max_s: float) -> str:
        """Let the run finish. Returns why that is impossible, empty when it has finished. Raises Violation."""
        until = self.now + max_s
        lost = ""
        since = self.now
        while self.now < until:
            self.run(5.0)
            for name, reason in self.failures.items():
                if "lost" not in reason and name != self.liar:
                    raise self.violation(f"{name} gave up: {reason}")
            if all(node.name in self.finished for node in self.up() if node.name != self.liar):
                return ""
            now = self.why_unrecoverable()
            if now != lost:
                lost = now
                since = self.now
            if lost and self.now - since > UNRECOVERABLE_S[lost] and not self.finished:
                if not self.shards.state_lost:
                    raise self.violation(f"{lost}, although no participant has lost its state")
                return lost
        behind = [node.name for node in self.up() if node.name not in self.finished | {self.liar}]
        raise self.violation(f"{', '.join(behind)} did not finish within {max_s:.0f} s after the faults")


def _tensors(payload: Payload) -> Tensors:
    """Return what the receiver of a payload gets."""
    match payload:
        case ChunkOf(source, chunk):
            return (source.read(chunk),)
        case TokensOf():
            return tokens_of(payload)
    return payload
