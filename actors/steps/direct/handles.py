"""Lets the shards fetch a tensor before any other part sees the message that has its handle.

Over a direct link, a message carries only a *handle*, which says where its tensor lies on the sender's devices.
`DirectPaths` holds such a message back, lets the shards pull the tensor, and then releases the message. So a job never
waits for a transfer, and a transfer that fails is only a message that has not arrived.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace
from itertools import count
from typing import Any

from actors.steps.consensus.commit_record import Traffic
from actors.steps.direct.link_keeper import NOTICE_HEARTBEATS, LinkKeeper
from actors.steps.pipeline.messages import Backward, Forward, MicrobatchLate
from actors.steps.shared.effects import FetchTensor
from actors.steps.shared.endpoints import Handle, has_handle
from actors.steps.shared.events import TensorFetched
from actors.steps.shared.hooks import DecisionChange
from actors.steps.shared.parameter_hashes import request_hash
from actors.steps.shared.part import Part, on_event, on_timer
from actors.steps.shared.policies import TensorPaths
from actors.steps.shared.shard_jobs import Payload, Purpose, Tensors
from actors.steps.shared.step_state import StepContext


class _Fetched(tuple[Any, ...]):
    """The tensors of a message whose handle the shards have fetched."""

    shards: int
    """The value of `DirectPaths._shards` at the time of the fetch."""


@dataclass(frozen=True)
class _Waiting:
    peer: str
    message: Any
    tensors: Tensors


class DirectPaths(Part, TensorPaths):
    """The `TensorPaths` of a run with direct links. Each fetch has a deadline in the shards.

    Args:
        context: shared state.
        links: knows which links work.
    """

    def __init__(self, context: StepContext, links: LinkKeeper) -> None:
        Part.__init__(self, context)
        TensorPaths.__init__(self)
        self._links = links
        self._numbers = count(1)
        self._shards = 0
        """How often the shards were lost. What earlier shards have fetched has to be fetched again."""
        self._has_had_guests = False
        self._waiting: dict[int, _Waiting] = {}
        """The number of a fetch -> its message. There are no more than the neighbours have in flight."""
        self._lost: dict[int, _Waiting] = {}
        """The failed fetches that are not reported yet."""
        self._boundary_bytes: Counter[int] = Counter()
        self._averaging_bytes = 0

    @property
    def is_one_cluster(self) -> bool:
        """Whether the run has never had a *guest*: a participant from outside the cluster, which came with a ticket.

        A guest cannot pull the tensors that it would need for checking another replica, and might forge a checksum.
        """
        return not (self._has_had_guests or self._context.decision.tickets)

    def reader(self, peer: str, step: int) -> str:
        """Return `peer` if it should pull a result over a direct link, or "" to send the result over the transport.

        The transport carries whatever a guest may have to check. It also carries the tiny scores that take the place of
        gradients in some steps of preference tuning.
        """
        context = self._context
        may_be_checked = context.setup.consensus.check_share > 0 and not self.is_one_cluster
        is_direct = self._links.is_read_by(peer) and not may_be_checked and not context.setup.codec_steps.scores(step)
        return peer if is_direct else ""

    def holds_back(self, peer: str, message: Any, payload: Payload) -> bool:
        """Return whether a message must wait for its tensor. Start the fetch, unless the present shards have it."""
        if not has_handle(payload) or (isinstance(payload, _Fetched) and payload.shards == self._shards):
            return False
        assert isinstance(payload, tuple)
        context = self._context
        handle = payload[0]
        number = next(self._numbers)
        waiting = _Waiting(peer, message, payload)
        if owner := self._links.owner_of(int(handle[0, Handle.ENDPOINT])):
            self._waiting[number] = waiting
            context.out.append(FetchTensor(number, context.step, owner, message.boundary, handle))
        else:
            self._lose(number, waiting)
        return True

    @on_event(TensorFetched)
    def fetched(self, event: TensorFetched) -> None:
        """Let the message arrive, or give it up."""
        if event.failure is not None:
            self._links.failed(event.failure)
        if (waiting := self._waiting.pop(event.number, None)) is None:
            return
        if event.failure is not None:
            self._lose(event.number, waiting)
            return
        if isinstance(waiting.message, Forward | Backward):
            self._boundary_bytes[waiting.message.boundary] += event.nbytes
        tensors = _Fetched(waiting.tensors)
        tensors.shards = self._shards
        self.released.append((waiting.peer, waiting.message, tensors))

    def _lose(self, number: int, waiting: _Waiting) -> None:
        """Drop a message whose tensor cannot be fetched, and report that after a short delay."""
        context = self._context
        context.ignore("a message whose tensor could not be fetched")
        self._lost[number] = waiting
        context.timeouts.after(context.now, ("unfetched", number), NOTICE_HEARTBEATS * context.setup.heartbeat_s, "")

    @on_timer("unfetched")
    def report_loss(self, timer: str, number: int, text: str) -> None:
        """Let the leader plan the microbatch again, which it does only if that still has the same route."""
        context = self._context
        waiting = self._lost.pop(number)
        message = waiting.message
        if isinstance(message, Forward | Backward):
            purpose = message.purpose if isinstance(message, Forward) else Purpose.TRAIN
            late = MicrobatchLate(message.step_id, message.index, purpose, message.route, waiting.peer)
            context.send(context.leader.peer_id, late)
        else:
            context.everyone.tensor_lost(message)

    def decided(self, change: DecisionChange) -> None:
        """Forget the messages of work that is over. With the first guest, a hash takes the checksum's place."""
        held = self._context.held
        if change.ends_work or change.stage_changed:
            self._forget()
        if change.decision.tickets and not self._has_had_guests:
            self._has_had_guests = True
            if held.built and (held.parameter_hash or held.hashing):
                held.parameter_hash = ""
                request_hash(self._context)

    def shards_lost(self) -> None:
        """Forget all fetches, since their tensors are gone. The leader plans this participant's work again."""
        self._shards += 1
        self._forget()

    def _forget(self) -> None:
        for number in self._lost:
            self._context.timeouts.cancel(("unfetched", number))
        self._lost.clear()
        self._waiting.clear()

    def count_average(self, nbytes: int) -> None:
        """Count the bytes that the shards have pulled for an average."""
        self._averaging_bytes += nbytes

    def with_direct_bytes(self, traffic: Traffic) -> Traffic:
        """Return `traffic` plus the bytes pulled since the last call. Direct bytes count at the receiver."""
        direct = self._boundary_bytes.total() + self._averaging_bytes
        self._boundary_bytes.update(traffic.boundary)
        whole = replace(
            traffic,
            boundary=dict(self._boundary_bytes),
            averaging=traffic.averaging + self._averaging_bytes,
            direct=direct,
        )
        self._boundary_bytes = Counter()
        self._averaging_bytes = 0
        return whole
