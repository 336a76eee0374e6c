"""Carries out the effects of the step protocol: gives each to the part of the participant that does it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any

from actors.messaging.gossip_driver import GossipDriver
from actors.messaging.peer_links import PeerLinks
from actors.participant.checkpoints import RunCheckpoints
from actors.participant.event_log import EventLog
from actors.participant.node_keeping import NodeKeeping
from actors.participant.offloader import Offloader
from actors.participant.storage.stable_storage import StableStorage
from actors.shards.supervisor import ShardSupervisor
from actors.steps.shared import effects, events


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
            case effects.RestartShards(reason):
                self.shards.restart(reason)
            case effects.DeleteSnapshot(timeline, commit):
                self.shards.delete_snapshot(timeline, commit)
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

    def _depart(self, reason: str) -> None:
        """Leave the mesh, because this participant is not in the committed view any more, or switches off."""
        self.event_log.left(reason)
        self.peers.leave()
        self.spawn(self.gossip.leave())
