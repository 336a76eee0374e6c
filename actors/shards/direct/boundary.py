"""Passes activations and their gradients between neighbouring stages over direct links.

The sending rank leaves a job's result on its device and *offers* it. The message carries only a *handle*: a small table
that says, for each row, which rank offers it (see `Handle`). Each receiving rank pulls its own rows and tokens with
`fetch`, and keeps them until a job takes them. The two stages may be split differently over their ranks.

The order of calls is `offer` at the sender, then `fetch`, `keep` and `take` at the receiver, and `end_step` at both.
For example, two data parallel ranks that have each computed two rows of 512 tokens in job 7 send this handle:

    ENDPOINT  JOB  RANK  COPIES  ROW  TOKENS
    e         7    0     1       0    512
    e         7    0     1       1    512
    e         7    1     1       0    512
    e         7    1     1       1    512

Legend: B rows, T tokens, D channels at a boundary, H the columns of a handle.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import Future
from dataclasses import dataclass
from itertools import groupby

import numpy as np
import torch
from torch import Tensor

from actors.interface.direct_links import kept_for_checks
from actors.interface.spec import ParticipantSpec
from actors.shards.direct.links import RankLinks, TransferError
from actors.shards.direct.offers import Key, Offer
from actors.steps.shared.arrays import Chunk
from actors.steps.shared.effects import FetchTensor
from actors.steps.shared.endpoints import Handle
from actors.steps.shared.shard_jobs import Job
from sharding.accelerators import accelerator
from sharding.codecs.formats import Direction, message_format
from sharding.dtypes import DTYPES
from sharding.plan.tensor_split import proportional_ranges
from sharding.plan.token_split import even_ranges

RESULT = "result"
MAX_UNREAD = 64
"""The most results to keep that nobody has pulled, as after a change of route. Older ones are computed again."""


@dataclass(frozen=True)
class _Result:
    offer: Offer
    readers: int
    """How many ranks will pull each element."""

    @property
    def is_read(self) -> bool:
        return self.offer.sent >= self.readers * len(self.offer.values)


class Boundaries:
    """What one rank has computed for its neighbours, and what it has fetched from them.

    Args:
        spec: the participant.
        rank: among its ranks.
        links: of this rank.
        endpoint: the id of the participant's endpoint.
    """

    def __init__(self, spec: ParticipantSpec, rank: int, links: RankLinks, endpoint: int) -> None:
        self._spec = spec
        self._links = links
        self._endpoint = endpoint
        self._rank = rank
        self._place = spec.local.place_of(rank)
        self._results: dict[Key, _Result] = {}
        """The oldest first."""
        self._lock = threading.Lock()
        self._fetched: dict[tuple[int, int], list[tuple[int, Tensor]]] = defaultdict(list)
        """The endpoint and job of a handle -> the step and this rank's rows, once for each fetch."""

    # Sending, in the engine's thread

    def offer(self, job: Job, result_BTD: Tensor) -> Chunk:
        """Offer this rank's part of a job's result to its reader, and return the handle of its rows and tokens."""
        try:
            readers = self._links.endpoint_of(job.reader).tensor_parallel
        except TransferError:  # the reader is lost, so nobody will ask
            readers = 1
        # Tensor parallel ranks hold the same result. The first `copies` offer it, and reader r pulls copy r % copies.
        copies = min(self._spec.local.tensor_parallel, readers)
        if self._place.tensor < copies:
            key = (RESULT, job.number)
            offer = self._links.offers.put(key, result_BTD)
            self._results[key] = _Result(offer, len(range(self._place.tensor, readers, copies)))
            self._drop_old_results()
        rows, tokens, _ = result_BTD.shape
        # The rank that has the same rows, and is first in both its tensor and its context parallel group.
        first_rank = self._rank - self._place.tensor - self._place.context * self._spec.local.tensor_parallel
        return np.array(
            [(self._endpoint, job.number, first_rank, copies, row, tokens) for row in range(rows)], np.int64
        )

    def _drop_old_results(self) -> None:
        """Withdraw the oldest results, except those that a spot check may need and `MAX_UNREAD` unread ones."""
        read = [key for key, result in self._results.items() if result.is_read]
        unread = [key for key, result in self._results.items() if not result.is_read]
        for key in (*read[: max(0, len(read) - kept_for_checks(self._spec))], *unread[:-MAX_UNREAD]):
            self._links.offers.withdraw(key)
            self._results.pop(key, None)

    # Receiving

    def fetch(self, request: FetchTensor) -> tuple[Tensor, list[Future[None]]]:
        """Begin to pull this rank's tokens of its rows, in any thread. Call `keep` if all pulls succeed."""
        spec = self._spec
        rows = proportional_ranges(len(request.handle), (1.0,) * spec.local.row_ranks)[self._place.rows]
        handle_BH = request.handle[rows.start : rows.stop].tolist()
        dtype = message_format(spec.codec.at(request.boundary), spec.model, Direction.FORWARD).plain_dtype
        all_tokens = handle_BH[0][Handle.TOKENS]
        tokens = even_ranges(all_tokens, spec.local.context_parallel)[self._place.context]
        shape = (len(rows), len(tokens), spec.model.boundary_width)
        device = self._links.device
        values_BTD = accelerator(device).arriving(shape, getattr(torch, DTYPES[dtype].torch_name), device)
        try:
            sender = self._links.endpoint_of(request.peer)
        except TransferError as error:
            failed: Future[None] = Future()
            failed.set_exception(error)
            return values_BTD, [failed]
        pulls = []
        filled = 0
        # Consecutive rows with the same `Handle.RANK` are pulled together. If the sender is context parallel, each of
        # its ranks has other tokens of these rows. Its tensor parallel ranks have copies, of which one is chosen.
        for first_rank, rows_of_rank in groupby(handle_BH, lambda row: row[Handle.RANK]):
            first, *others = rows_of_rank
            rows_BTD = values_BTD[filled : filled + 1 + len(others)]
            filled += len(rows_BTD)
            for context, sender_tokens in enumerate(even_ranges(all_tokens, sender.context_parallel)):
                rank = first_rank + context * sender.tensor_parallel + self._place.tensor % first[Handle.COPIES]
                for start, target in _pieces(rows_BTD, tokens, sender_tokens, first[Handle.ROW]):
                    pulls.append(self._links.pull(request.peer, rank, (RESULT, first[Handle.JOB]), start, target))
        return values_BTD, pulls

    def keep(self, request: FetchTensor, values_BTD: Tensor) -> None:
        """Keep fetched rows until a job takes them, or their step ends."""
        with self._lock:
            self._fetched[_name(request.handle)].append((request.step, values_BTD))

    def peek(self, handle_BH: Chunk) -> Tensor:
        """Return the fetched rows of a handle, and keep them."""
        with self._lock:
            return self._fetched[_name(handle_BH)][-1][1]

    def take(self, handle_BH: Chunk) -> Tensor:
        """Return the fetched rows of a handle, and stop keeping them."""
        values_BTD = self.peek(handle_BH)
        self.release(handle_BH)
        return values_BTD

    def release(self, handle_BH: Chunk) -> None:
        """Free the rows of one fetch, if they are still here."""
        with self._lock:
            if fetches := self._fetched.get(_name(handle_BH)):
                fetches.pop()

    def end_step(self, step: int) -> None:
        """Free all that is left of a committed step."""
        for key in self._results:
            self._links.offers.withdraw(key)
        self._results.clear()
        with self._lock:
            for name, fetches in list(self._fetched.items()):
                if all(of_step <= step for of_step, _ in fetches):
                    del self._fetched[name]


def _pieces(rows_BTD: Tensor, own: range, theirs: range, first_row: int) -> Iterator[tuple[int, Tensor]]:
    """Yield where in a sender's offer each piece of some rows begins, with the contiguous tensor that takes it.

    own, theirs: the tokens that this rank and the sender have of each row.
    first_row: the place of these rows in the offer.
    """
    if own == theirs:
        yield first_row * rows_BTD[0].numel(), rows_BTD
        return
    common = range(max(own.start, theirs.start), min(own.stop, theirs.stop))
    if not common:
        return
    for row, row_TD in enumerate(rows_BTD, first_row):
        token = row * len(theirs) + common.start - theirs.start
        yield token * row_TD.shape[1], row_TD[common.start - own.start : common.stop - own.start]


def _name(handle_BH: Chunk) -> tuple[int, int]:
    return int(handle_BH[0, Handle.ENDPOINT]), int(handle_BH[0, Handle.JOB])
