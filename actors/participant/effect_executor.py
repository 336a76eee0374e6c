"""Carries out the effects of the step protocol: gives each to the part of the participant that does it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from actors.messaging.gossip_driver import GossipDriver
from actors.messaging.peer_links import PeerLinks
from actors.participant.checkpoints import RunCheckpoints
from actors.participant.event_log import EventLog
from actors.participant.storage.stable_storage import StableStorage
from actors.shards.supervisor import ShardSupervisor
from actors.steps.core import effects, events


class EffectExecutor:
    """Effects come in the protocol's order: acceptor state is on disk before the message that depends on it is sent.

    Args:
        gossip: probes suspected peers, and publishes this participant's throughput and departure.
        peers: send messages.
        shards: compute, and carry out all other operations of shards.
        storage: saves acceptor state.
        checkpoints: use the run's store.
        event_log: takes events for the user, commit records, and the end of the run.
        serve: called with the number of the stage that this participant serves from then on.
        spawn: runs a task until the participant closes.
        tell: takes events for the protocol.
    """

    def __init__(
        self,
        gossip: GossipDriver,
        peers: PeerLinks,
        shards: ShardSupervisor,
        storage: StableStorage,
        checkpoints: RunCheckpoints,
        event_log: EventLog,
        serve: Callable[[int], None],
        spawn: Callable[[Coroutine[Any, Any, None]], None],
        tell: Callable[[events.Event], None],
    ) -> None:
        self._gossip, self._peers, self._shards, self._storage = gossip, peers, shards, storage
        self._checkpoints, self._log, self._serve, self._spawn = checkpoints, event_log, serve, spawn
        self._tell = tell

    def execute(self, effect: effects.Effect) -> None:
        """Carry out an effect, or start it if it takes time; its docstring names the event that answers it."""
        match effect:
            case effects.Send(to, message, payload):
                if self._storage.may_send(message):
                    self._peers.send(to, message, payload)
            case effects.SaveAcceptorState(state):
                self._storage.save(state)
            case effects.Compute(job):
                self._shards.compute(job)
            case effects.GiveWay():
                asyncio.get_running_loop().call_soon(self._tell, events.Resumed())
            case effects.ReadTokens(tokens):
                self._shards.read_tokens(tokens)
            case effects.StoreChunk():
                self._shards.store(effect)
            case effects.OpenWeights() | effects.StoreWeights() | effects.KeepWeights() | effects.DropWeights():
                self._shards.handle_weights(effect)
            case effects.RestartShards(reason):
                self._shards.restart(reason)
            case effects.DeleteSnapshot(timeline, commit):
                self._shards.delete_snapshot(timeline, commit)
            case effects.ListCheckpoints():
                self._spawn(self._checkpoints.list_whole())
            case effects.CommitCheckpoint():
                self._spawn(self._checkpoints.commit(effect))
            case effects.SuspectPeer(peer, reason):
                self._gossip.hint(peer, reason)
            case effects.PeerAbsent(peer, seconds):
                self._peers.absent(peer, seconds)
            case effects.Notify(event):
                self._log.add(event)
            case effects.Committed(record):
                self._log.records.append(record)
                if tokens_per_s := record.throughput.get(self._gossip.core.record.name):
                    self._gossip.report_throughput(tokens_per_s)
            case effects.DecisionTaken(proven):
                self._log.decisions.append(proven)
            case effects.ServeStage(stage):
                self._serve(stage)
            case effects.Departed(reason):
                self._depart(reason)
            case effects.Failed(reason, stopped, damaged_checkpoint):
                self._log.failed(reason, stopped=stopped, damaged_checkpoint=damaged_checkpoint)
            case effects.Finished():
                self._log.finished()
            case _:
                self._shards.execute(effect)

    def _depart(self, reason: str) -> None:
        """Leave the mesh, because this participant is not in the committed view any more."""
        self._storage.forget()
        self._log.left(reason)
        self._peers.leave()
        self._spawn(self._gossip.leave())
