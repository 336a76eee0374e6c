"""Carries out the step protocol's effects about direct links on one rank.

A shard's process has one `DirectRank`, which connects its engine to its links. It passes activations to and from
neighbouring stages (`boundary.py`), adds up gradients with the other replicas (`average.py`), and lends or borrows the
state and averages with which a replica catches up (`loans.py`). The *room* is the one buffer on the device that
receives averages. It is reused, so values that are still needed are first copied to host memory.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, cast

import torch
from torch import Tensor

from actors.interface.spec import ParticipantSpec
from actors.shards.direct.average import SUMS, AllReduce, RemoteVector
from actors.shards.direct.boundary import Boundaries
from actors.shards.direct.links import RankLinks, TransferError, wait_for_all
from actors.shards.direct.loans import SHARE, STATE, BorrowedState, LentTensors, lend_state
from actors.shards.direct.offers import Key
from actors.shards.direct.sketch import project_on_device
from actors.steps.shared import effects, events
from actors.steps.shared.arrays import MAX_AVERAGES, Chunk, Float32, KeptGradient, rank_ranges
from actors.steps.shared.endpoints import Handle, has_handle
from actors.steps.shared.shard_jobs import Job
from sharding.accelerators import accelerator
from sharding.codecs.base import Arrays
from sharding.codecs.shared_memory import share_memory
from sharding.engine.accumulator import sum_of_squares
from sharding.engine.checksum import checksum
from sharding.engine.host_copies import copy_values
from sharding.parallel.context import TokenShare
from sharding.parallel.pieces import Piece
from sharding.plan.partition import trained_parameters

if TYPE_CHECKING:
    from sharding.engine.engine import StageEngine

AVERAGE = "average"
NO_ROOM = "the device has no room for an average"


def failure_of(error: TransferError) -> events.TransferFailure:
    """Return what the protocol learns of an error."""
    return events.TransferFailure(str(error), error.peer)


class DirectRank:
    """One rank's operations on direct links.

    `handle` is called in a thread of its own, and all other methods in the engine's, in the order of the effects.

    - An ordinary step calls `run` for each pass, and then `export`, `average`, `values_of` and `before_update`.
      `average` is repeated if the protocol aborts an attempt.
    - A replica that is behind calls `borrow_state`, and then `borrow_average` for each commit that it has missed since.
    - Its peers call `lend`. One of them *lends* the state, which outlasts updates as a copy, and the later averages.
      Others only *share* the state until their next update, to speed up the transfer.
    - A spot check, which recomputes another replica's pass, calls `peek` and `project` (see `recompute.py`).

    Args:
        spec: the participant.
        rank: among its ranks.
        engine: of this rank.
        links: of this rank.
        endpoint: the id of the participant's endpoint.
    """

    def __init__(self, spec: ParticipantSpec, rank: int, engine: StageEngine, links: RankLinks, endpoint: int) -> None:
        self._spec = spec
        self._rank = rank
        self._engine = engine
        self._links = links
        self.address = links.address
        local = spec.local
        weights = engine.ranks.tensor.weights
        degrees = f"{local.data_parallel} {local.expert_parallel} {local.context_parallel}"
        self.split = f"{degrees} {weights} {local.zero_stage} {engine.computes_on.compute_type}"
        """Describes how the stage is divided over its ranks; see `Endpoint`."""
        self.boundaries = Boundaries(spec, rank, links, endpoint)
        self._length = trained_parameters(spec.model, spec.stage)
        self._own = rank_ranges(self._length, spec.local.world_size)[rank]
        assert len(self._own) == engine.gradient_length
        self.gradient_factor = 1.0
        """Fault injection: this replica's part of an average is multiplied by it."""
        self._room: Tensor | None = None
        """The buffer that receives averages. It is allocated when it is first needed."""
        self._in_room: int | None = None
        """The number of the `KeptGradient` whose complete average is in `_room`, if any."""
        self._earlier: dict[int, Tensor] = {}
        """Earlier averages of the step, in the machine's memory. A new leader may have the voters decide on one."""
        self._offered_sums: Key = ()
        self._aborted_up_to = 0
        """The requests to average are numbered, and those up to this number are aborted."""
        self._lent_state = LentTensors(links)
        self._lent_commit: int | None = None
        self._state_readers = 0
        self._shared_state = LentTensors(links)
        self._shared_commit: int | None = None
        self._lent_averages = LentTensors(links)
        self._lends_averages = False

    # Beside the engine

    def handle(self, operation: effects.LinkOperation) -> Future[events.ShardAnswer] | None:
        """Begin an operation, and return its future answer if it has one."""
        match operation:
            case effects.OpenLink(peer, endpoint):
                # With the same split, a rank needs only its counterpart at first. Other channels form on demand.
                ranks = [self._rank] if endpoint.split == self.split else range(len(endpoint.addresses))
                pulls = self._links.open(peer, endpoint, ranks)
                return _after(pulls, lambda failure: events.LinkOpened(peer, endpoint.id, failure))
            case effects.FetchTensor():
                return self._fetch(operation)
            case effects.CloseLink(peer):
                self._links.close(peer)
            case effects.AbortAverage(number):
                self._aborted_up_to = max(self._aborted_up_to, number)
        return None

    def end(self) -> None:
        """Abort all averages and transfers, and stop listening. Any thread may call it."""
        self._aborted_up_to = sys.maxsize
        self._links.end()

    def _fetch(self, request: effects.FetchTensor) -> Future[events.ShardAnswer]:
        values, pulls = self.boundaries.fetch(request)

        def fetched(failure: events.TransferFailure | None) -> events.TensorFetched:
            if failure is None:
                self.boundaries.keep(request, values)
            # Tensor parallel ranks fetch the same values, so only the first one counts the bytes.
            is_copy = self._spec.local.place_of(self._rank).tensor > 0
            return events.TensorFetched(request.number, 0 if is_copy else values.nbytes, failure)

        return _after(pulls, fetched)

    # Passes

    def run(self, job: Job, tensors: Arrays, compute: Callable[[Arrays], tuple[Arrays, float]]) -> tuple[Arrays, float]:
        """Call `compute` with the fetched tensor in the place of a handle. For a `Job.reader`, return a handle, too."""
        if has_handle(tensors):
            tensors = (cast(Chunk, self.boundaries.take(tensors[0])), *tensors[1:])
        if not job.reader:
            return compute(tensors)
        with self._engine.sending_from_device():
            outputs, loss = compute(tensors)
        if not outputs:
            return outputs, loss
        return (self.boundaries.offer(job, cast(Tensor, outputs[0])), *outputs[1:]), loss

    def peek(self, tensors: Arrays) -> Arrays:
        """Return this rank's whole rows of a message with the fetched tensor in the place of a handle, for a check.

        A collective call of the context parallel ranks.
        """
        if not has_handle(tensors):
            return tensors
        values_BTD = self.boundaries.peek(tensors[0])
        if (context := self._engine.ranks.context).size > 1:
            values_BTD = TokenShare(context, int(tensors[0][0, Handle.TOKENS])).gather(values_BTD)
        return (cast(Chunk, values_BTD), *tensors[1:])

    def sending_from_device(self) -> AbstractContextManager[None]:
        """See `StageEngine.sending_from_device`."""
        return self._engine.sending_from_device()

    def project(self, claimed: Chunk, own: Chunk, seed: list[int], first: int, *, by_token: bool) -> Chunk:
        """Return the projections of a check, given two messages' tensors. Either may be on the device."""
        claimed_BTD, own_BTD = (self._decoded(tensor) for tensor in (claimed, own))
        return project_on_device(claimed_BTD, own_BTD, seed, first, by_token=by_token)

    def _decoded(self, sent: Chunk) -> Tensor:
        values = share_memory(sent)
        return (values.view(torch.bfloat16) if values.dtype is torch.uint16 else values).to(self._links.device)

    # Averages

    def export(self, request: effects.ExportGradient) -> tuple[KeptGradient, bool]:
        """Keep the gradient on the device. Return its sum of squares, and whether there is room for its average."""
        squares = self._engine.keep_gradient() * self.gradient_factor**2
        return KeptGradient(request.number, squares), self._allocate() is not None

    def _allocate(self) -> Tensor | None:
        if self._room is None:
            try:
                self._room = torch.empty(len(self._own), dtype=torch.float32, device=self._links.device)
            except torch.OutOfMemoryError:  # as when a run that was sized for one replica gets another
                return None
        return self._room

    def _empty_room(self) -> Tensor | None:
        """Return the memory for an average, after saving what is still needed of its values."""
        if (room := self._allocate()) is None:
            return None
        self._links.offers.withdraw(self._offered_sums)
        self._lent_averages.detach()
        if self._in_room is not None:
            self._earlier[self._in_room] = copy_values(torch.empty(len(room)), room)
            self._in_room = None
            if len(self._earlier) > MAX_AVERAGES:
                del self._earlier[next(iter(self._earlier))]
        accelerator(room.device).wait_for_stream()  # an update may still read it
        return room

    def average(self, request: effects.AverageGradient) -> events.GradientAveraged:
        """Add up the gradient of `export` with those of the other replicas."""

        def is_wanted() -> bool:
            return request.number > self._aborted_up_to

        gradient = self._engine.kept_gradient
        if self.gradient_factor != 1:
            gradient = gradient * self.gradient_factor
        try:
            if not is_wanted():
                raise TransferError("the transfer was aborted")
            room = self._empty_room()
            assert room is not None, "the export has made it"
            self._offered_sums = (SUMS, *request.attempt)
            vectors = [None if peer == self._links.peer_id else self._vector_of(peer) for peer in request.replicas]
            reduce = AllReduce(self._links, vectors, self._own, self._length, self._spec.local.world_size)
            reduce.run(request.attempt, gradient, room, is_wanted)
        except TransferError as error:
            return events.GradientAveraged(request.number, failure=failure_of(error))
        self._in_room = request.number
        bits = int(checksum(room, Piece(self._own.start, self._own.stop)))
        return events.GradientAveraged(request.number, sum_of_squares(room), bits, reduce.nbytes)

    def _vector_of(self, peer: str) -> RemoteVector:
        return RemoteVector.of(self._links, peer, self._length)

    def values_of(self, average: Float32 | KeptGradient) -> Tensor | None:
        """Return the decided average if it has come over direct links, and forget all averages of the step."""
        values = None
        if isinstance(average, KeptGradient):
            values = self._room if average.number == self._in_room else self._earlier.get(average.number)
        self._in_room = None
        self._earlier = {}
        return values

    def before_update(self, step: int, average: Float32 | Tensor | None) -> None:
        """Free the step's activations, and lend its average if replicas are catching up.

        `average` is what the engine is about to apply, and None stands for its own gradient.
        """
        self.boundaries.end_step(step)
        if not self._lends_averages or self._spec.codec_steps.prepares(step):
            return
        values = self._engine.kept_gradient if average is None else share_memory(average)
        if values is not self._room:
            room = self._empty_room()
            values = copy_values(torch.empty(len(values)) if room is None else room, values)
        self._lent_averages.lend((AVERAGE, step + 1), values)

    # Replicas that are behind

    def lend(self, request: effects.Lend) -> events.Lent:
        """Offer what the request names, and nothing else."""
        if request.state != self._lent_commit:
            self._lent_commit = request.state
            self._offer_state(self._lent_state, STATE, request.state)
        if request.shared != self._shared_commit:
            self._shared_commit = request.shared
            self._offer_state(self._shared_state, SHARE, request.shared)
        self._state_readers = request.readers
        after = request.averages_after
        self._lends_averages = after is not None
        self._lent_averages.withdraw(key for key in self._lent_averages.keys if after is None or int(key[1]) <= after)
        return events.Lent(request.state)

    def _offer_state(self, lent: LentTensors, kind: str, commit: int | None) -> None:
        lent.withdraw(lent.keys)
        if commit is not None:
            lend_state(lent, (kind, commit), self._engine.state_holdings(), self._rank, self._spec.local.world_size)

    def detach(self) -> None:
        """Stop sharing, and copy a state that is still lent, so that the engine need not wait for a newcomer."""
        self._shared_state.withdraw(self._shared_state.keys)
        self._lent_state.detach(self._state_readers)

    def borrow_state(
        self, request: effects.LoadState, load: Callable[[Callable[[], BorrowedState]], None]
    ) -> events.StateNotLoaded | tuple[str, ...]:
        """Let `load` read the state that a peer lends, and return the helpers that have delivered.

        If one rank fails, all return a failure.
        """
        opened: list[BorrowedState] = []

        def open_state() -> BorrowedState:
            opened.append(BorrowedState(self._links, request.lender, request.commit, self._rank, request.helpers))
            return opened[-1]

        try:
            load(open_state)
        except ValueError as error:
            failure = failure_of(error) if isinstance(error, TransferError) else events.TransferFailure(str(error))
            return events.StateNotLoaded(request.commit, str(error), failure)
        return tuple(peer for peer in request.helpers if any(peer in state.helped for state in opened))

    def borrow_average(self, request: effects.BorrowAverage) -> events.AverageBorrowed:
        """Pull the average that a peer lends."""
        try:
            if (room := self._empty_room()) is None:
                raise TransferError(NO_ROOM, request.lender)
            vector = self._vector_of(request.lender)
            wait_for_all(list(vector.pull(self._links, (AVERAGE, request.commit), self._own.start, room)))
        except TransferError as error:
            return events.AverageBorrowed(request.commit, failure_of(error))
        borrowed = events.AverageBorrowed(request.commit)
        self._in_room = borrowed.average.number
        return borrowed


def _after(
    pulls: list[Future[None]], answer: Callable[[events.TransferFailure | None], events.ShardAnswer]
) -> Future[events.ShardAnswer]:
    """Return the future result of `answer`, which is called when all of these pulls have ended."""
    answered: Future[events.ShardAnswer] = Future()
    first = threading.Lock()  # never released: several callbacks may see all pulls done, and only one may answer

    def finish(_: Future[None]) -> None:
        if not all(pull.done() for pull in pulls) or not first.acquire(blocking=False):
            return
        try:
            wait_for_all(pulls)
        except TransferError as error:
            answered.set_result(answer(failure_of(error)))
        except Exception as error:  # the participant builds new shards
            answered.set_exception(error)
        else:
            answered.set_result(answer(None))

    for pull in pulls:
        pull.add_done_callback(finish)
    return answered
