"""A file with the addresses of a run's participants, which they keep up to date.

Gossip needs one participant that answers. Tickets and saved addresses name those of their time; if all of them are
gone, this file still leads to the others. The file need not be trusted: a participant has to show its certificate.
"""

from __future__ import annotations

import asyncio
import json
import random
import time
from collections.abc import Callable, Sequence

from actors.discovery.events import RendezvousUnusable
from actors.messaging.gossip_driver import GossipDriver
from actors.run_events.base import RunEvent
from actors.transport.connections.address import split_address
from checkpoint.format.errors import StoreError
from checkpoint.storage.retry import RetryPolicy
from checkpoint.storage.store import Store

REFRESH_S = 300.0
"""Age at which the file is written again. With more, it names more participants that are gone; with less, the store has
more requests."""
ALONE_S = 10.0
"""Seconds between two reads of the files by a participant that reaches no other."""
MAX_ADDRESSES = 32
MAX_BYTES = 16 << 10


class Rendezvous:
    """The file of one run. All methods block while the store works, and raise StoreError.

    Args:
        url: folder, at any URL that fsspec knows.
        run_id: of the run.
    """

    def __init__(self, url: str, run_id: str) -> None:
        self._url = url
        self._path = f"{run_id}.addresses.json"

    def _store(self) -> Store:
        return Store.open(self._url, RetryPolicy(max_attempts=1))

    def read(self) -> tuple[list[str], float]:
        """Return the addresses, and when they were written (seconds since 1970); nothing if there is no usable file."""
        store = self._store()
        try:
            text = store.read(self._path, 0, MAX_BYTES)
        except FileNotFoundError:
            return [], 0.0
        try:
            content = json.loads(text)
            addresses = content["addresses"][:MAX_ADDRESSES]
            written = float(content["written"])
            for address in addresses:
                split_address(address)
        except ValueError, KeyError, TypeError, AttributeError:
            return [], 0.0
        return addresses, written

    def write(self, addresses: Sequence[str]) -> None:
        """Replace the addresses."""
        content = {"addresses": list(addresses)[:MAX_ADDRESSES], "written": time.time()}
        self._store().put(self._path, json.dumps(content).encode())


async def refresh(file: Rendezvous, gossip: GossipDriver) -> None:
    """Find other participants through the file if there is none; else write it if it is old. Raises StoreError."""
    addresses, written = await asyncio.to_thread(file.read)
    if not gossip.core.live:
        gossip.join(tuple(f"tcp:{address}" for address in addresses))
        return
    current = [member.address for member in gossip.view.members if member.address]
    if current and time.time() - written > REFRESH_S:
        await asyncio.to_thread(file.write, current)


async def keep_rendezvous(
    file: Rendezvous, gossip: GossipDriver, name: str, report: Callable[[RunEvent], None]
) -> None:
    """Refresh the file from time to time. Never returns. Each problem with the store is reported once."""
    reported = ""
    while True:
        try:
            await refresh(file, gossip)
        except StoreError as error:
            if str(error) != reported:
                reported = str(error)
                report(RendezvousUnusable(name, reported))
        await asyncio.sleep(REFRESH_S * random.uniform(0.5, 1.5) if gossip.core.live else ALONE_S)
