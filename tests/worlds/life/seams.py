"""What the libraries below a club's commands get in place of calendars, random keys and threads.

The commands themselves are handed their clock, network and threads: see `system.py`.
"""

from __future__ import annotations

import os
import random
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime, tzinfo
from functools import cache, partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

from checkpoint.format.hashing import digest
from checkpoint.sealing.format.keys import PublicKey
from checkpoint.sealing.shares import KeySet
from checkpoint.storage.store import FileInfo, Store
from orchestrator.trustees.service import Trustee
from tests.worlds.life.machine import STATE
from tests.worlds.life.machine_world import MachineWorld
from tests.worlds.life.program import in_background, sleep
from tests.worlds.months.disks import caller
from tests.worlds.months.sealing import repeatable_sealing

SECURITY = "actors.transport.security"
REPAIR_S = 30.0
"""In place of ten minutes, in which nothing would happen but which would cost more than the rest of a life."""
Replacements = dict[str, object]


def _answering(trustees: Sequence[Trustee]) -> Any:
    return in_background(lambda: [one.answer_all() for one in trustees])


def _clocks(world: MachineWorld) -> Replacements:
    class Calendar(datetime):
        @classmethod
        def now(cls, tz: tzinfo | None = None) -> Any:
            return datetime.fromtimestamp(world.wall(), tz)

    clock = SimpleNamespace(monotonic=lambda: world.now, time=world.wall, sleep=sleep)
    timed = ["actors.participant.checkpoints", "actors.participant.storage.kept_folder"]
    dated = [f"{SECURITY}.{one}" for one in ("identity", "vouchers", "credentials")]
    dated += ["orchestrator.tickets.ticket", "orchestrator.tickets.joining.ticket_config"]
    return {
        **{f"{module}.time": clock for module in timed},
        **{f"{module}.datetime": Calendar for module in dated},
        "actors.keeping.keeper.REPAIR_S": REPAIR_S,
        "orchestrator.club.trustees.answering.answering": _answering,
    }


def _keys(seed: int) -> Replacements:
    rng = random.Random(f"keys {seed}")

    @cache
    def is_signed(key: bytes, body: bytes, signature: bytes) -> bool:
        """All machines check the same signatures again and again."""
        with suppress(BadSignatureError):
            VerifyKey(key).verify(body, signature)
            return True
        return False

    def verify(key: bytes, body: bytes, signature: bytes) -> None:
        if not is_signed(key, body, signature):
            raise BadSignatureError

    return {
        f"{SECURITY}.identity.VerifyKey": lambda key: SimpleNamespace(verify=partial(verify, key)),
        "checkpoint.sealing.format.keys.PublicKey.has_signed": cache(PublicKey.has_signed),
        "secrets.token_bytes": rng.randbytes,
        "cryptography.x509.random_serial_number": lambda: rng.getrandbits(150) | 1 << 150,
        f"{Ed25519PrivateKey.__module__}.Ed25519PrivateKey.generate": (
            lambda: Ed25519PrivateKey.from_private_bytes(rng.randbytes(32))
        ),
    }


def _counted_keys(world: MachineWorld) -> Replacements:
    combine = KeySet.combine

    def counted(sealed: KeySet, shares: Any) -> tuple[bytes, ...]:
        keys = combine(sealed, shares)
        if (name := caller()) in world.machines:
            world.keys.setdefault(name, set()).update(one.sealed.layer for one in sealed.keys)
        return keys

    return {"checkpoint.sealing.shares.KeySet.combine": counted}


def _without_folder(world: MachineWorld) -> Replacements:
    """A founding has the hash of the host's settings, whose paths lie in a folder with a random name.

    The hashes of the log's files follow from it, and they decide which lists the keepers exchange.
    """
    name = world.folder.name.encode()
    return {"orchestrator.club.founding.hosting.digest": lambda data: digest(data.replace(name, b""))}


def _read(store: Store, full: str, start: int, stop: int) -> bytes:
    with open(full, "rb", buffering=0) as file:
        return os.pread(file.fileno(), max(0, stop - start), start)


def _files(store: Store, folder: str) -> dict[str, FileInfo]:
    found: dict[str, FileInfo] = {}
    with suppress(FileNotFoundError, NotADirectoryError), os.scandir(store._full(folder)) as entries:
        for entry in entries:
            path = f"{folder}/{entry.name}"
            if entry.is_dir():
                found |= _files(store, path)
            else:
                found[path] = FileInfo(entry.stat().st_size, entry.stat().st_mtime)
    return dict(sorted(found.items()))


LOCAL_FILES: Replacements = {
    "checkpoint.storage.store.Store._read": _read,
    "checkpoint.storage.store.Store.files": _files,
}
"""All stores are local folders here. Reading them through fsspec would take a quarter of the time."""


@contextmanager
def simulated_commands(world: MachineWorld) -> Iterator[None]:
    """Let the commands of this process run in a world while the block lasts."""
    folders = {STATE: str(world.folder / "nobody"), "XDG_CACHE_HOME": str(world.folder / "cache")}
    with ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ, folders))
        stack.enter_context(repeatable_sealing(world.seed))
        replaced = _clocks(world) | _keys(world.seed) | _counted_keys(world) | _without_folder(world) | LOCAL_FILES
        for name, value in replaced.items():
            stack.enter_context(patch(name, value))
        yield
