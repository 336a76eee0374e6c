"""Declares how an export gets the keys of a checkpoint.

A *plain* checkpoint needs none. A *sealed* one is encrypted, and enough of its *trustees* have to approve each export.
The trustees' extension subclasses `Consent` to ask them. The base class here opens only what needs no approval.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from checkpoint.format.manifest import Manifest
from checkpoint.format.seal import OWNER
from checkpoint.storage.store import Store
from sharding.extensions import Hook, MissingExtensionError

SEALED = "A sealed checkpoint"
_OWN_KEYS: Hook[Callable[[Store, Manifest], tuple[bytes, ...]]] = Hook("orchestrator", "consent", "own_keys")
_OPENS_ALONE: Hook[Callable[[Manifest], bool]] = Hook("orchestrator", "consent", "opens_alone")


def own_keys(store: Store, manifest: Manifest) -> tuple[bytes, ...]:
    """Return the keys of a checkpoint that is plain, or that the user's own key opens alone. Raises ValueError."""
    return () if manifest.seal is None else _OWN_KEYS.require(SEALED)(store, manifest)


def needs_no_consent(manifest: Manifest) -> bool:
    """Whether a checkpoint is plain, or the user's own key opens it alone. Raises ValueError."""
    return manifest.seal is None or _OPENS_ALONE.require(SEALED)(manifest)


class RequestWritten(Exception):  # noqa: N818
    """Ends the command without an export, because the file of `--request` is written. It is not an error."""


@dataclass
class Consent:
    """The consent to one export, in a copy of Tessera that cannot ask trustees.

    An export calls `commit`, to learn which checkpoint is meant, then `keys` for that checkpoint, and last `finish`.
    """

    approvals: Sequence[Path]
    """Files that trustees have sent."""
    request: Path | None
    """Write the request to this file, instead of waiting."""
    wait_s: float
    """The time to wait for approvals in the store."""
    say: Callable[[str], None]
    founder: str = OWNER
    """The name of a club's first host, whose key is called `owner`."""
    names_version: bool = False
    """Whether the command has --version, which chooses the checkpoint and cannot be combined with --commit."""
    place: str = ""
    """The checkpoints as the user has named them, for the command that trustees are to run."""

    def commit(self, place: str) -> int | None:
        """Return the commit that the approvals are for; None without any. Raises ValueError, OSError."""
        return None

    def keys(self, store: Store, manifest: Manifest) -> tuple[bytes, ...]:
        """Return the keys of all layers. Raises ValueError, and RequestWritten."""
        if self.request or self.approvals:
            raise MissingExtensionError.needed_by("--request" if self.request else "--approval")
        return own_keys(store, manifest)

    def finish(self, form: str = "") -> None:
        """Called once the model is exported. If it has an adapter, `form` says whether as `model` or as `adapter`."""


CONSENT: Hook[type[Consent]] = Hook("orchestrator", "asking", "TrusteeConsent")
WITHDRAW_REQUESTS: Hook[Callable[[str], str]] = Hook("orchestrator", "asking", "withdraw_requests")
"""Takes back the user's open requests for the checkpoints of a store, and says which."""
