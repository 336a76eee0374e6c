"""Runs the step protocol in real time: `StepDriver` feeds it events, and `EffectExecutor` carries out its effects."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from actors.faults.hook import FaultHook
from actors.faults.trigger import step_of
from actors.interface.clock import Clock
from actors.messaging.gossip_driver import GossipDriver
from actors.messaging.peer_links import PeerLinks
from actors.participant.checkpoints import RunCheckpoints
from actors.participant.event_log import EventLog
from actors.participant.head_decisions import HeadStore, store_decision
from actors.participant.node_keeping import NodeKeeping
from actors.participant.offloader import Offloader
from actors.participant.storage.stable_storage import StableStorage
from actors.run_events.participant import ShardsSlow
from actors.shards.supervisor import ShardSupervisor
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.protocol import StepProtocol
from actors.steps.shared import effects, events

MAX_TICK_S = 0.5
"""Longest time between two ticks. Longer ones save little; shorter ones notice a stall sooner."""
MIN_TICK_S = 0.01
"""Shortest time between two ticks: deadlines are late by up to this, and the process stays responsive."""
STALLED_S = 1.0
"""A timer that is late by this much shows that the process did not run. With less, a busy machine looks stopped; with
more, a participant blames its peers for its own stall."""


class StepDriver:
    """Feeds events to the step protocol in real time, and its effects to the executor.

    `ParticipantRuntime` makes it when the run has begun, calls `handle` for each event, and runs `keep_time` as a task.
    All of that has to happen in one event loop. An effect may call `handle` again: that event waits until all effects
    of the present one are carried out, so the protocol is never re-entered.

    If the protocol or an effect raises, `broken` is told and the error is raised again. After an error inside the
    protocol, no further event reaches it.

    After `lease_until`, events wait until the lease is renewed. To the others, the participant is then frozen.

    Args:
        protocol: this participant's step protocol.
        executor: carries out the effects, in their order.
        storage: remembers that the run has begun.
        clock: gives the time of each event.
        faults: sees each effect before it is carried out, and may end the process there. None without faults.
        broken: called with the event and the error if handling an event fails.
        settled: called whenever all events are handled, and their effects carried out.
    """

    def __init__(
        self,
        protocol: StepProtocol,
        executor: EffectExecutor,
        storage: StableStorage,
        clock: Clock,
        faults: FaultHook | None,
        broken: Callable[[events.Event, Exception], None] = lambda event, error: None,
        settled: Callable[[], None] = lambda: None,
    ) -> None:
        self.protocol = protocol
        self._executor = executor
        self._storage = storage
        self._clock = clock
        self._faults = faults
        self._events: deque[events.Event] = deque()
        """The events that wait until the effects under way are carried out."""
        if faults is not None:
            protocol.context.mesh.intercept = partial(self._with_faults, faults)
        self._busy = False
        self._on_broken = broken
        self._settled = settled
        self._broken = False
        """The protocol's state may be half changed, so it gets no further events."""
        self.lease_until = math.inf
        """The monotonic time until which this participant may act; see `LEASE_S`."""

    def handle(self, event: events.Event) -> None:
        """Give an event to the protocol, and carry out its effects. Events that they cause come after all of them."""
        self._events.append(event)
        if self._busy or self._broken:
            return
        self._busy = True
        try:
            while self._events and self._has_lease:
                event = self._events.popleft()
                self._handle(event)
        except Exception as error:
            self._on_broken(event, error)
            raise
        finally:
            self._busy = False
        self._settled()

    @property
    def _has_lease(self) -> bool:
        return self._clock.monotonic() < self.lease_until

    def _handle(self, event: events.Event) -> None:
        protocol = self.protocol
        faults = self._faults
        leads = protocol.is_leader
        self._broken = True  # unless the next line returns
        new_effects = protocol.handle(self._clock.monotonic(), event)
        self._broken = False
        for effect in new_effects:
            if faults is None:
                self._executor.execute(effect)
                continue
            for actual in self._with_faults(faults, effect, leads=leads):
                self._executor.execute(actual)
        if protocol.started:
            self._storage.begin()
        if faults is not None and protocol.context.plan.workers and not protocol.finished:
            faults.in_step(protocol.step, leads=protocol.is_leader)

    def _with_faults(
        self, faults: FaultHook, effect: effects.Effect, *, leads: bool = False
    ) -> Sequence[effects.Effect]:
        """Let the faults happen that are due before an effect; return what is carried out in its place."""
        faults.before(effect, step_of(effect, self.protocol.step), leads=leads)
        return faults.instead(effect, self.protocol.context)

    async def keep_time(self) -> None:
        """Send a `Tick` when the protocol's next deadline is due; ends when the run has failed."""
        while not (self.protocol.failed or self._broken):
            deadline = self.protocol.next_deadline()
            now = self._clock.monotonic()
            pause = MAX_TICK_S if deadline is None else min(MAX_TICK_S, max(MIN_TICK_S, deadline - now))
            await asyncio.sleep(pause)
            while not self._has_lease:  # noqa: ASYNC110
                await asyncio.sleep(MAX_TICK_S)
            late = self._clock.monotonic() - now - pause
            self.handle(events.Tick(late if late > STALLED_S else 0.0))


@dataclass(eq=False, repr=False)
class EffectExecutor:
    """Gives each effect of the step protocol to the links, the shards, threads, the disk or the event log.

    `StepDriver` calls `execute` in the event loop, in the protocol's order. Acceptor state is written before `execute`
    returns. If the disk has refused it, messages that would bind this voter are dropped until a write succeeds.
    Computing and checkpoints are only started here, and their results return to the protocol as events.

    An effect without a case of its own is an operation of the shards. So a new effect of any other kind needs a case.
    """

    gossip: GossipDriver
    """Probes suspected peers, and publishes this participant's throughput and departure."""
    peers: PeerLinks
    """Send messages."""
    shards: ShardSupervisor
    """Compute, and carry out all other operations of shards."""
    storage: StableStorage
    """Saves acceptor state."""
    checkpoints: RunCheckpoints
    """Use the run's store."""
    event_log: EventLog
    """Takes events for the user, commit records, and the end of the run."""
    serve: Callable[[int], None]
    """Called with the number of the stage that this participant serves from then on."""
    spawn: Callable[[Coroutine[Any, Any, None]], None]
    """Runs a task until the participant closes."""
    tell: Callable[[events.Event], None]
    """Takes events for the protocol."""
    head: HeadStore | None = None
    """Breaks ties between the sides of a supervised run."""

    def __post_init__(self) -> None:
        self._offloader = Offloader(self.spawn, self.tell)

    def execute(self, effect: effects.Effect) -> None:
        """Carry out an effect, or start it if it takes time; its docstring names the event that answers it."""
        match effect:
            case effects.Send(to, message, payload):
                if self.storage.may_send(message):
                    self.peers.send(to, message, payload)
            case effects.SaveAcceptorState(state):
                self.storage.save(state)
            case effects.Compute(job):
                self.shards.compute(job)
            case effects.GiveWay():
                asyncio.get_running_loop().call_soon(self.tell, events.Resumed())
            case effects.Offload():
                self._offloader.start(effect)
            case effects.ReadTokens(tokens):
                self.shards.read_tokens(tokens)
            case effects.StoreChunk():
                self.shards.store(effect)
            case effects.OpenWeights() | effects.StoreWeights() | effects.KeepWeights() | effects.DropWeights():
                self.shards.handle_weights(effect)
            case effects.RestartShards(reason, is_planned):
                self.shards.restart(reason, is_planned=is_planned)
            case effects.DeleteSnapshot(timeline, commit):
                self.shards.delete_snapshot(timeline, commit)
            case effects.StoreDecision(proven):
                self.spawn(self._store_decision(proven))
            case effects.ListCheckpoints():
                self.spawn(self.checkpoints.list_whole())
            case effects.FinalizeStage() if self.checkpoints.keeping is not None:
                self.spawn(self.checkpoints.finalize(effect, self.shards.execute))
            case effects.SavePart():
                self.spawn(self.checkpoints.make_room(effect))
                self.shards.execute(effect)
            case effects.CommitCheckpoint():
                self.spawn(self.checkpoints.commit(effect))
            case effects.FetchCheckpoint() if self.checkpoints.sealed is not None:
                self.checkpoints.sealed.fetch(effect, self.shards.execute)
            case effects.FetchCheckpoint() if isinstance(self.checkpoints.keeping, NodeKeeping):
                self.spawn(self.checkpoints.keeping.fetch(effect, self.shards.execute, self.tell))
            case effects.RecordHoldings(holdings):
                self.spawn(self.checkpoints.record_holdings(holdings))
            case effects.SuspectPeer(peer, reason):
                self.gossip.hint(peer, reason)
            case effects.PeerAbsent(peer, seconds):
                self.peers.absent(peer, seconds)
            case effects.Notify(event):
                self.event_log.add(event)
                if isinstance(event, ShardsSlow):
                    self.shards.note_slow()
            case effects.Committed(record, omitted_details):
                self.event_log.committed(record, omitted_details)
                if tokens_per_s := record.throughput.get(self.gossip.core.record.name):
                    self.gossip.report_throughput(tokens_per_s)
            case effects.DecisionTaken(proven):
                self.event_log.decided(proven)
                if self.checkpoints.sealed is not None:
                    self.checkpoints.sealed.decided(proven)
            case effects.DetailsFetched(slot, details):
                self.event_log.complete(slot, details)
            case effects.ServeStage(stage):
                self.serve(stage)
            case effects.Departed(reason, returns):
                if not returns:
                    self.storage.forget()
                if isinstance(self.checkpoints.keeping, NodeKeeping):
                    self.spawn(self.checkpoints.keeping.hand_over(partial(self._depart, reason)))
                else:
                    self._depart(reason)
            case effects.Failed(reason, stopped, damaged_checkpoint):
                self.event_log.failed(reason, stopped=stopped, damaged_checkpoint=damaged_checkpoint)
            case effects.Finished():
                self.event_log.finished()
            case _:
                self.shards.execute(effect)

    async def _store_decision(self, proven: ProvenDecision) -> None:
        assert self.head is not None, "a supervised participant has a head"
        self.tell(events.DecisionStored(await store_decision(self.head, proven)))

    def _depart(self, reason: str) -> None:
        """Leave the mesh, because this participant is not in the committed view any more, or switches off."""
        self.event_log.left(reason)
        self.peers.leave()
        self.spawn(self.gossip.leave())
