"""A stage's state for a newcomer over direct links, from the memory of its replicas into its own.

The *lender* is the replica that the newcomer, the *borrower*, has asked (see `actors/steps/direct/lender.py`).
Each rank of the lender offers the pieces that it holds. Each rank of the borrower pulls the slices that it would read
of a saved state, so the two may split their stage differently.

Other replicas, the *helpers*, *share* the same state until their next update, and deliver a part of each large slice.
Whatever a helper fails to deliver comes from the lender.

The lender and the helpers call `lend_state`, which makes these offers on each rank. A helper's begin with "share".

    ("state", commit)          no values; its `about` is the table of which rank has which `Piece` of each tensor
    ("state", commit, name)    this rank's piece of the tensor `name`

The borrower's engine reads from a `BorrowedState`, which first asks for the table, and then pulls slice after slice.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import astuple, dataclass
from functools import partial
from itertools import accumulate, pairwise

import numpy as np
import torch
from torch import Tensor

from actors.shards.direct.links import RankLinks, TransferError, wait_for_all
from actors.shards.direct.offers import Key
from sharding.accelerators import accelerator
from sharding.engine.host_copies import copy_values, moved
from sharding.engine.named_state import DividedTensor, Holding, StateSlice
from sharding.parallel.pieces import Piece, distinct

STATE = "state"
SHARE = "share"
"""The kind of a helper's offers. It differs from `STATE`, so that these pulls do not count for its own borrowers."""
SMALLEST_PART = 1 << 16
"""The fewest elements that are worth a round trip to another replica."""
ASK_AGAIN_S = 0.02
"""A helper begins to share between two of its passes. Until then, it is asked this often."""


class LentTensors:
    """Offers an engine's tensors in place. Before the engine changes them, `detach` offers host copies instead."""

    def __init__(self, links: RankLinks) -> None:
        self._offers = links.offers
        self._live: dict[Key, Tensor] = {}
        self.keys: list[Key] = []

    def lend(self, key: Key, values: Tensor, about: object = None) -> None:
        """Offer a tensor. Call `detach` before it changes."""
        self._offers.put(key, values, about)
        self.keys.append(key)
        if about is None:
            self._live[key] = values

    def detach(self, readers: int = 0) -> None:
        """Replace the offers of live tensors by copies in host memory, so that the engine may change the originals.

        readers: if it is given, a tensor that has been pulled so often is withdrawn instead.
        """
        while self._live:
            key, values = self._live.popitem()
            offer = self._offers.get(key)
            if readers and offer is not None and offer.sent >= readers * values.numel():
                self._offers.withdraw(key)
            else:
                self._offers.put(key, copy_values(torch.empty(values.shape, dtype=values.dtype), values))

    def withdraw(self, keys: Iterable[Key]) -> None:
        """End these loans."""
        ended = set(keys)
        for key in ended:
            self._offers.withdraw(key)
            self._live.pop(key, None)
        self.keys = [key for key in self.keys if key not in ended]


def lend_state(
    lent: LentTensors, key: Key, holdings: Iterable[tuple[StateSlice, Holding]], rank: int, ranks: int
) -> None:
    """Offer this rank's pieces of a state, and a table of which rank has what. `key` has its kind and its commit."""
    table = {}
    for whole, holding in holdings:
        if isinstance(holding, DividedTensor):
            pieces = list(holding.pieces)
            read = holding.own
        else:
            pieces = [Piece()] * ranks
            pieces[holding.owner or 0] = Piece(0, math.prod(whole.shape))
            read = holding.get
        table[whole.name] = (isinstance(holding, DividedTensor), [astuple(piece) for piece in pieces])
        if pieces[rank]:
            lent.lend((*key, whole.name), read().detach().contiguous())
    lent.lend(key, torch.empty(0), table)


@dataclass
class _Source:
    """A replica from which a state is pulled."""

    peer: str
    key: Key
    table: dict[str, tuple[bool, list[list[int]]]]
    """Tensor -> whether it is divided, and the piece of each rank."""
    elements: int = 0
    """How many it has delivered."""
    busy_s: float = 0.0
    delivered_at: float = 0.0

    def pieces(self, name: str, wanted: Piece) -> Iterator[tuple[int, int, Piece]]:
        """Yield each rank that has a part of a range, where that begins in its offer, and the part."""
        held = [Piece(*row) for row in self.table[name][1]]
        for rank, piece in enumerate(distinct(held)):
            if common := wanted.common(piece):
                yield rank, common.start - held[rank].start, common

    def note_pull(self, began: float, count: int, pull: Future[None]) -> None:
        """Add a finished pull to this source's measured speed. Time spent queued behind another pull does not count."""
        now = time.monotonic()
        self.busy_s += now - max(began, self.delivered_at)
        self.delivered_at = now
        self.elements += count


class BorrowedState:
    """Implements `SavedState` with what a peer lends. Its methods, and making it, raise TransferError.

    Args:
        links: of this rank.
        lender: the peer.
        commit: of the state.
        rank: this rank's number, by which it spreads the requests over the lender's ranks.
        helpers: the peers that were asked to share the state.
    """

    def __init__(self, links: RankLinks, lender: str, commit: int, rank: int, helpers: Sequence[str] = ()) -> None:
        self._links = links
        self._commit = commit
        self._rank = rank
        self._lender = self._open(lender, STATE)
        self._sources = [self._lender]
        self._awaited = list(helpers)
        """The helpers that do not share the state yet."""
        self._asked_at = -math.inf
        self.helped: set[str] = set()
        """The helpers that have delivered something."""

    def _open(self, peer: str, kind: str) -> _Source:
        counterpart = self._rank % len(self._links.endpoint_of(peer).addresses)
        key = (kind, self._commit)
        return _Source(peer, key, self._links.about(peer, counterpart, key))

    def _add_helpers(self) -> None:
        """Add the helpers that have begun to share the state as sources, and give up on those with a broken link."""
        if time.monotonic() - self._asked_at < ASK_AGAIN_S:
            return
        for peer in list(self._awaited):
            try:
                self._sources.append(self._open(peer, SHARE))
            except TransferError as error:
                if not error.peer:  # its link works, so it may still begin
                    continue
            self._awaited.remove(peer)
        self._asked_at = time.monotonic()

    def names(self) -> Collection[str]:
        """Return the names of its tensors."""
        return self._lender.table.keys()

    def read(self, wanted: Sequence[StateSlice]) -> Generator[tuple[StateSlice, Tensor]]:
        """Yield these slices with their values. Weights and moments are on the device, and the rest on the CPU."""
        begun = map(self._begin, wanted)
        wait_for_next = next(begun, None)
        for state_slice in wanted:
            assert wait_for_next is not None
            values = wait_for_next().view(state_slice.sizes)
            wait_for_next = next(begun, None)  # it arrives while the engine takes this one
            is_divided, _ = self._lender.table[state_slice.name]
            yield state_slice, values if is_divided else moved(values, "cpu")

    def _begin(self, wanted: StateSlice) -> Callable[[], Tensor]:
        """Begin to pull a slice, which is a range of its flattened tensor. Return a function that waits for it."""
        count = math.prod(wanted.sizes)
        start = int(np.ravel_multi_index(wanted.offsets, wanted.shape)) if count and wanted.shape else 0
        values = self._room(count, wanted.dtype)
        parts = []
        for source, elements in self._divide(wanted.name, count):
            part = Piece(start + elements.start, start + elements.stop)
            target = values[elements.start : elements.stop]
            parts.append((source, part, target, self._pull(source, wanted, part, target)))

        def finish() -> Tensor:
            for source, part, target, wait in parts:
                if source is self._lender:
                    wait()
                elif not self._has_helped(source, wanted.name, part, wait):
                    self._pull(self._lender, wanted, part, target)()
            return values

        return finish

    def _divide(self, name: str, count: int) -> list[tuple[_Source, range]]:
        """Return the elements of a slice that each replica delivers, by its speed so far. The lender comes last."""
        is_divided, _ = self._lender.table[name]
        if not is_divided or count < 2 * SMALLEST_PART:  # only weights and moments are worth it
            return [(self._lender, range(count))]
        self._add_helpers()
        able = [source for source in reversed(self._sources) if name in source.table]
        speeds = {source.peer: source.elements / source.busy_s for source in able if source.busy_s}
        unmeasured = max(speeds.values(), default=1.0)  # a new source counts as fast as the fastest
        weights = [speeds.get(source.peer, unmeasured) for source in able]
        ends = [round(count * total / sum(weights)) for total in accumulate(weights[:-1])]
        return [
            (source, range(begin, end))
            for source, (begin, end) in zip(able, pairwise((0, *ends, count)), strict=True)
            if begin < end
        ]

    def _has_helped(self, helper: _Source, name: str, part: Piece, wait: Callable[[], None]) -> bool:
        """Wait for a helper's part, and return whether it has come.

        A helper that fails is not asked again: mostly, it has applied the next update.
        """
        try:
            wait()
        except TransferError:
            self._sources = [source for source in self._sources if source is not helper]
            return False
        self.helped.add(helper.peer)
        # Let the lender count this part as sent, or it would copy the whole tensor before its next update.
        for rank, _, common in self._lender.pieces(name, part):
            self._links.waive(self._lender.peer, rank, (*self._lender.key, name), len(common))
        return True

    def _pull(self, source: _Source, wanted: StateSlice, part: Piece, values: Tensor) -> Callable[[], None]:
        """Begin to fill `values` with a range of a tensor, and return a function that waits for that."""
        pulls: list[Future[None]] = []
        columns: list[tuple[Piece, Tensor]] = []
        for rank, start, common in source.pieces(wanted.name, part):
            if common.columns:  # not contiguous in `values`, so it arrives in a buffer and is copied from there
                target = self._room(len(common), wanted.dtype)
                columns.append((common, target))
            else:
                (target,) = part.views(values, common)
            began = time.monotonic()
            pulls.append(self._links.pull(source.peer, rank, (*source.key, wanted.name), start, target))
            if len(part) >= SMALLEST_PART:  # a smaller one measures only the round trip
                pulls[-1].add_done_callback(partial(source.note_pull, began, len(common)))

        def wait() -> None:
            wait_for_all(pulls)
            for common, pulled in columns:
                views = part.views(values, common)
                for view, piece in zip(views, torch.split(pulled, [view.numel() for view in views]), strict=True):
                    view.copy_(piece.view(view.shape))

        return wait

    def _room(self, count: int, dtype: str) -> Tensor:
        device = self._links.device
        return accelerator(device).arriving((count,), getattr(torch, dtype), device)
