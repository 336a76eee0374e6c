"""Finds out what this machine may do in a store, by trying it on a small file of its own.

Stores understand policies differently, so only the requests that a checkpoint makes show whether one can be saved.
"""

from __future__ import annotations

import contextlib
import secrets
from dataclasses import dataclass

from checkpoint.format.errors import StoreError
from checkpoint.storage.run_claims import check_writable, delete_if_allowed
from checkpoint.storage.store import Store

PREFIX = ".probe-"
"""The prefix of the probe files. They lie beside the checkpoints, because a policy may have other rules for the folder
of the claims."""


@dataclass(frozen=True)
class Rights:
    """What a machine that can save sealed (encrypted) checkpoints may do to existing files."""

    overwrites: bool
    deletes: bool

    @property
    def risk(self) -> str:
        """A sentence on what a guest with these rights could destroy. It is empty if there is nothing."""
        if self.deletes:
            return "This key can also delete checkpoints: the run's owner should give guests one that cannot."
        if self.overwrites:
            return "This key cannot delete checkpoints, but it can overwrite them: the bucket should keep old versions."
        return ""


def probe_rights(store: Store, writer: str) -> Rights:
    """Return this machine's rights. Raises StoreError if it cannot save sealed checkpoints, or renew a run's claim."""
    check_writable(store, writer)
    store.folders()
    path = PREFIX + secrets.token_hex(8)
    first = b"created"
    second = b"replaced"
    try:
        store.create(path, first)
        if store.fetch(path) != first:
            raise StoreError("a file has another content than was written.")
        with contextlib.suppress(StoreError):
            store.put(path, second)
        overwrites = store.fetch(path) == second
    except FileNotFoundError:
        raise StoreError("a file that was written is not there.") from None
    except StoreError as error:
        raise StoreError(f"it takes no new checkpoint files ({str(error).rstrip('.')}).") from error
    finally:
        delete_if_allowed(store, path)
    return Rights(overwrites, deletes=not store.exists(path))
