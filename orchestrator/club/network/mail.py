"""Takes a member's mail to the others: by courier to every address that it knows, and through the club's bucket."""

from __future__ import annotations

import contextlib
import itertools
import logging
import threading
import time
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from actors.club.courier import PostOffice, visit
from actors.keeping.listing import place_of
from actors.participant.storage.state_dir import mail_folder
from actors.transport.wire.errors import WireError
from checkpoint import mailbox
from checkpoint.format.names import CheckpointId
from checkpoint.storage.store import Store
from orchestrator.club.network.asking import Network
from orchestrator.run.doctor.greeting import Greeter

log = logging.getLogger("tessera.hosting")
DEAD_WAIT = 8
"""An address that has not answered is tried only once in this many rounds, since each try takes seconds."""
VISIT_S = 1.0
"""A visit makes no further call after this time, since the same thread votes, and renews a guest's application."""


class Courier:
    """Visits other members for the one with this folder."""

    def __init__(
        self, folder: Path, greeter: Greeter, network: Network, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._clock = clock
        self._folder = folder
        self._greeter = greeter
        self._network = network
        self._visits = itertools.count()
        self._silent: dict[str, int] = {}
        """The number of further rounds for which each address is skipped."""
        self._only_log: dict[str, int] = {}
        """The number of further rounds in which each address gets only the files of the log."""
        self._warned: set[str] = set()
        self._lock = threading.Lock()
        self.has_visited = False
        """Whether it has ever completed an exchange."""

    def reached(self, address: str) -> None:
        """Note that a member has answered at an address."""
        self._silent.pop(address, None)

    def round(self, addresses: Sequence[str], pinned: Collection[CheckpointId] | None = None) -> bool:
        """Exchange files with all who answer, and return whether any have moved. `pinned` is as for `visit`."""
        own = PostOffice(mail_folder(self._folder))

        def exchanged(address: str) -> bool:
            answers = 0
            until = self._clock() + VISIT_S

            def send(request: bytes) -> bytes:
                nonlocal answers
                answer = self._network.exchange(self._greeter, address, request)[1]
                answers += 1
                return answer

            is_whole = pinned is not None and address not in self._only_log
            try:
                first = 97 * next(self._visits)
                has_moved = visit(
                    own, address, send, pinned if is_whole else None, first, lambda: self._clock() < until
                )
            except (OSError, ValueError, WireError) as error:
                self._failed(address, error, has_answered=answers > 0, is_whole=is_whole)
                return False
            self.has_visited = True
            return has_moved

        with self._lock:
            self._silent = {address: rounds - 1 for address, rounds in dict(self._silent).items() if rounds > 1}
            self._only_log = {address: rounds - 1 for address, rounds in self._only_log.items() if rounds > 1}
            due = [one for one in addresses if one not in self._silent]
            return any(list(self._network.at_each(due, exchanged)))

    def _failed(self, address: str, error: Exception, *, has_answered: bool, is_whole: bool) -> None:
        """A member that is off is no fault. With one that is on, a checkpoint's files must not hold up the votes."""
        if has_answered and is_whole:
            self._only_log[address] = DEAD_WAIT
        else:
            self._silent[address] = DEAD_WAIT
        if has_answered and address not in self._warned:
            self._warned.add(address)
            log.warning("The exchange of files with %s has broken off (%s). It is tried again.", address, error)


def exchange_with_bucket(folder: Path, bucket: Store, entry: int) -> None:
    """Copy the files of the log between a member's folder and its club's bucket. Raises StoreError."""
    own = Store.open(str(mail_folder(folder)))
    listings = [set(mailbox.listed(one, mailbox.LOG)) for one in (own, bucket)]
    for source, target, lacking in ((bucket, own, listings[1] - listings[0]), (own, bucket, listings[0] - listings[1])):
        for path in sorted(lacking):
            if place_of(path) and not mailbox.is_past(path, entry) and (data := mailbox.read(source, path)):
                target.create(path, data)
    with contextlib.suppress(ValueError):  # a guest may have no right to delete
        bucket.delete(path for path in listings[1] if mailbox.is_past(path, entry))
