"""A member's part in a change of trustees: it deals the keys of its own layers again; see `resealing.py`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass

from checkpoint import mailbox
from checkpoint.catalog import checkpoint_ids
from checkpoint.format.errors import CheckpointError, StoreError
from checkpoint.format.manifest import Manifest
from checkpoint.format.names import CheckpointId
from checkpoint.load import load_manifest
from checkpoint.sealing.format.charter import Charter
from checkpoint.sealing.format.keys import PrivateKey, PublicKey
from checkpoint.sealing.requests import Answers, KeyRequest
from checkpoint.sealing.resealing import (
    Dealing,
    has_trustees_of,
    opened_keys,
    post_dealing,
    post_opened,
)
from checkpoint.sealing.shares import KeySet
from checkpoint.sealing.stored_keys import load_first_keys, load_keys
from checkpoint.storage.store import Store
from orchestrator.trustees.service import DEALER


@dataclass
class _Work:
    """One request that is open."""

    answers: Answers
    dealing: Dealing | None = None
    """The new dealing; None while the former trustees are asked."""


class Dealer:
    """Call `work` every few seconds. A new one begins again, and loses nothing by that.

    Args:
        store: of the club.
        peer_id: of this machine.
        sign: with its key.
        pinned: the checkpoints of the club's versions.
        say: gets a line for each checkpoint that is done.
        prefix: of its requests' names, by which they are deleted again; see `mailbox.until`.
    """

    def __init__(
        self,
        store: Store,
        peer_id: str,
        sign: Callable[[bytes], bytes],
        pinned: Collection[CheckpointId],
        say: Callable[[str], None] = lambda line: None,
        prefix: str = "",
    ) -> None:
        self._prefix = prefix
        self._refusals = 0
        self._pause = 0
        """The calls of `work` that ask nothing. It doubles with each refusal, since every request leaves files."""
        self._store = store
        self._peer_id = peer_id
        self._sign = sign
        self._pinned = pinned
        self._say = say
        self._open: dict[tuple[str, CheckpointId], _Work] = {}
        self._done: set[tuple[str, CheckpointId]] = set()

    def work(self, charter: Charter) -> None:
        """Take the next step for each checkpoint that is not sealed for the newest charter. Raises StoreError."""
        seat = charter.seat(self._peer_id)
        self._pause = max(0, self._pause - 1)
        if seat is None or not charter.number or self._pause:
            return
        ids = [id for id in checkpoint_ids(self._store) if self._store.exists(id.manifest)]
        places = [(charter.digest, id) for id in ids if id in self._pinned or id == ids[0]]
        self._open = {place: one for place, one in self._open.items() if place in places}
        for place in places:
            try:
                if place not in self._done and self._advance(
                    load_manifest(self._store, place[1]), charter, seat.layers
                ):
                    self._done.add(place)
            except StoreError:
                raise
            except CheckpointError:  # its indexes are still being copied, or a trustee's shares were wrong
                self._open.pop(place, None)

    def _advance(self, manifest: Manifest, charter: Charter, layers: frozenset[int]) -> bool:
        """Return whether nothing is left to do for this checkpoint."""
        store = self._store
        place = charter.digest, manifest.id
        if manifest.seal is None or has_trustees_of((present := load_keys(store, manifest)).terms, charter):
            return True
        first = load_first_keys(store, manifest)
        own = present.of_layers(layers)
        if len(opened_keys(store, first, charter).of_layers(layers).keys) == len(own.keys):
            return True
        work = self._open.get(place)
        if work is None or (work.dealing is None and work.answers.wanted != own):
            work = self._open[place] = _Work(self._ask(manifest, charter, own, ""))
        work.answers.collect(store)
        if work.dealing is None and work.answers.is_complete:
            dealing = Dealing.of(own, work.answers.keys(), charter, self._peer_id)
            post_dealing(store, first, dealing)
            self._open[place] = _Work(
                self._ask(manifest, charter, dealing.applied(first, charter), dealing.digest), dealing
            )
        elif work.dealing is not None and _is_opened(work.answers, present):
            post_opened(store, first, work.dealing, self._sign)
            self._say(f"The new trustees can open this machine's layers of step {manifest.id.commit}.")
            return True
        elif work.answers.refusals:  # a trustee has known other terms, which the copying of files fixes
            del self._open[place]
            self._pause = self._pause or 1 << min(self._refusals, 10)
            self._refusals += 1
        return False

    def _ask(self, manifest: Manifest, charter: Charter, wanted: KeySet, dealing: str) -> Answers:
        reply = PrivateKey("reply")
        run = DEALER + charter.digest
        request = KeyRequest(manifest.id, manifest.digest, self._peer_id, reply.public, run, dealing.encode())
        request = request.signed(self._sign)
        mailbox.post(self._store, mailbox.REQUESTS, [(self._prefix, request.to_bytes())])
        return Answers(request, reply, wanted)


def _is_opened(answers: Answers, before: KeySet) -> bool:
    """Whether enough trustees have answered, each new one among them. Raises DamagedError if a share is wrong."""
    terms = answers.wanted.terms
    known = set(map(PublicKey.parse, before.terms.trustees))
    added = {number for number, one in enumerate(terms.trustees) if PublicKey.parse(one) not in known}
    if not (answers.is_complete and added <= answers.shares.keys()):
        return False
    for chosen in _rotations(list(answers.shares), terms.threshold):
        answers.wanted.combine({number: answers.shares[number] for number in chosen})
    return True


def _rotations(numbers: list[int], count: int) -> Iterator[list[int]]:
    return ((numbers * 2)[first : first + count] for first in range(len(numbers)))
