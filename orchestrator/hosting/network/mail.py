"""Takes a member's mail to the others: by courier to every address that it knows, and through the club's bucket."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Collection, Sequence
from pathlib import Path

from actors.keeping.courier import PostOffice, visit
from actors.keeping.listing import place_of
from actors.participant.storage.state_dir import mail_folder
from actors.transport.wire.errors import WireError
from checkpoint.format.names import CheckpointId
from checkpoint.sealing import mailbox
from checkpoint.storage.store import Store
from orchestrator.doctor.greeting import Greeter
from orchestrator.hosting.network.asking import Network

DEAD_WAIT = 8
"""An address that has not answered is tried only once in this many rounds, since each try takes seconds."""


class Courier:
    """Visits other members for the one with this folder."""

    def __init__(self, folder: Path, greeter: Greeter, network: Network) -> None:
        self._folder = folder
        self._greeter = greeter
        self._network = network
        self._visits = itertools.count()
        self._silent: dict[str, int] = {}
        """The number of further rounds for which each address is skipped."""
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
            def send(request: bytes) -> bytes:
                return self._network.exchange(self._greeter, address, request)[1]

            try:
                has_moved = visit(own, address, send, pinned, 97 * next(self._visits))
            except (OSError, ValueError, WireError):  # it is off, or has a release without couriers
                self._silent[address] = DEAD_WAIT
                return False
            self.has_visited = True
            return has_moved

        with self._lock:
            self._silent = {address: rounds - 1 for address, rounds in dict(self._silent).items() if rounds > 1}
            due = [one for one in addresses if one not in self._silent]
            return any(list(self._network.at_each(due, exchanged)))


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
