"""Small files in a store that name the runs which write to it, so that two training runs never mix in one folder.

Such a file is a *claim*. A run writes its claim before it trains, renews it (`claim_lease`), and deletes it at its end.
If two runs start at the same moment, each writes its claim before it lists those of others, so at least one of them
sees the other.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import uuid
from dataclasses import asdict, dataclass
from pathlib import Path

from checkpoint.format.errors import StoreError
from checkpoint.format.names import MAX_TIMELINE
from checkpoint.format.strict_json import Fields, MalformedError, decode, encode
from checkpoint.storage.store import Store
from checkpoint.storage.user_folders import checked_name
from checkpoint.storage.written_paths import UnusableFolderError

FOLDER = "runs"
MAX_BYTES = 4096
PROBE_BYTES = 1 << 16
"""The size of the file that `check_writable` writes: enough for a full disk to refuse it."""


@dataclass(frozen=True)
class RunClaim:
    """A run that writes to the store."""

    run: str
    machine: str
    """Host name of its driver."""
    process_table: str
    """An id that says whether `process` can be looked up from here; see `process_table`. Machines can have equal host
    names."""
    process: int
    """The process id of its driver."""
    started: int
    """Seconds since 1970."""
    first_timeline: int
    """Timeline that the run begins with."""
    resumed: str
    """Folder of the checkpoint that it resumed from; empty without one."""
    renewals: int = 0
    """How often the claim was renewed."""

    @property
    def path(self) -> str:
        """Path of the file in the store."""
        return f"{FOLDER}/{self.run}.json"


def process_table() -> str:
    """Return an id of this container and this boot. Process ids can be compared only where it is equal."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        namespace = os.readlink("/proc/self/ns/pid")
    except OSError:  # not Linux
        boot = f"{uuid.getnode():x}"
        namespace = ""
    return hashlib.blake2b(f"{boot} {namespace}".encode(), digest_size=8).hexdigest()


def is_own(claim: RunClaim) -> bool:
    """Whether this process has written the claim."""
    return (claim.process_table, claim.process) == (process_table(), os.getpid())


def check_writable(store: Store, writer: str) -> None:
    """Write and read a file, before a run depends on the store. Raises StoreError.

    A store that deletes nothing, such as an archive, can hold checkpoints, too.

    Args:
        store: the store.
        writer: names the file, because several may check at the same time.
    """
    path = f"{FOLDER}/{writer}.probe"
    content = os.urandom(PROBE_BYTES)
    store.put(path, content)
    try:
        if store.read(path, 0, PROBE_BYTES + 1) != content:
            raise StoreError("a file has another content than was written.")
    except FileNotFoundError:
        raise StoreError("a file that was written is not there.") from None
    finally:
        delete_if_allowed(store, path)


def delete_if_allowed(store: Store, *paths: str) -> None:
    """Delete files of this module, unless the store refuses."""
    with contextlib.suppress(StoreError):
        store.delete(paths)


def write_claim(store: Store, claim: RunClaim) -> None:
    """Write a claim, and read it back. Raises StoreError, also if the store does not keep it."""
    store.put(claim.path, encode(asdict(claim)))
    if read_claims(store).get(claim.run) != claim:
        raise StoreError(f"the store confirmed {claim.path}, but does not have it.")


def read_claims(store: Store) -> dict[str, RunClaim]:
    """Return the claims in a store by run. Raises StoreError."""
    claims = {}
    for path in store.files(FOLDER):
        if not path.endswith(".json"):  # probes stay if their writers may not delete
            continue
        try:
            claim = _parse(store.read(path, 0, MAX_BYTES + 1))
        except FileNotFoundError, MalformedError, UnusableFolderError:  # deleted meanwhile, or not a claim
            continue
        if claim.path == path:
            claims[claim.run] = claim
    return claims


def _parse(data: bytes) -> RunClaim:
    fields = Fields(decode(data, MAX_BYTES), "the claim")
    claim = RunClaim(
        run=checked_name(fields.text("run", 64), "The run"),
        machine=fields.text("machine", 256),
        process_table=fields.text("process_table", 64),
        process=fields.integer("process", 0, 1 << 31),
        started=fields.integer("started", 0, 1 << 40),
        first_timeline=fields.integer("first_timeline", 0, MAX_TIMELINE),
        resumed=fields.text("resumed", 64),
        renewals=fields.integer("renewals", 0, 1 << 40),
    )
    fields.done()
    return claim
