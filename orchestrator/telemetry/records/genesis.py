"""Records with whom and how a run has begun.

The *genesis* has the owner's certificate, the first participants with the owner's signature, and the agreed settings.
It is the first line of the run's ledger. Every later decision is signed by members that lead back to this list, so the
genesis is the root of trust. Its `RunIdentity` also tells apart two runs that have the same id.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.consensus.committee import founding_text
from orchestrator.migrations.stored_settings import as_hashed, completed_sections


class LedgerError(ValueError):
    """A ledger cannot be read, or proves nothing."""


@dataclass(frozen=True)
class Genesis:
    """The beginning of a run."""

    run_id: str
    members: tuple[Voter, ...]
    """The run's first participants. A site that has joined later knows neither them nor `signature`."""
    authority: str
    """Certificate of the run's owner, PEM."""
    signature: str
    """The owner's signature of `founding_text`, in hex."""
    settings: Mapping[str, Any]
    """What all participants have agreed on. Their votes name its hash."""

    @property
    def is_known(self) -> bool:
        """Whether it has the first participants, so that decisions can be traced to the owner."""
        return bool(self.members)

    @property
    def view(self) -> CommittedView:
        """The run's first view."""
        return CommittedView.first(self.members)

    @property
    def all_settings(self) -> dict[str, dict[str, Any]]:
        """The settings, completed with the values that are meant where the stored ones leave some out."""
        return completed_sections(
            {name: section for name, section in self.settings.items() if isinstance(section, Mapping)}
        )

    @property
    def config_hash(self) -> str:
        """Hash of the settings."""
        return settings_hash(self.settings)

    def owner_signed(self, body: bytes, signature: str) -> bool:
        """Whether the owner has signed `body`."""
        try:
            owner_key(self.authority).verify(bytes.fromhex(signature), body)
        except InvalidSignature, ValueError:
            return False
        return True

    def check(self, owner: str = "") -> None:
        """Raise LedgerError unless the owner has signed the list of members.

        owner: the certificate of the owner that is expected, PEM; empty for any.
        """
        if not self.is_known:
            if owner:
                raise LedgerError(
                    "This report is of a site that has joined later, so it cannot prove who owns the run. Leave "
                    "--owner out, or verify the report of a site that has begun the run."
                )
            return
        if owner and fingerprint(owner) != fingerprint(self.authority):
            raise LedgerError(f"The run has another owner ({fingerprint(self.authority)}) than {fingerprint(owner)}.")
        if not self.owner_signed(founding_text(self.run_id, self.members), self.signature):
            raise LedgerError("The run's owner has not signed the list of its first participants.")

    def to_dict(self) -> dict[str, Any]:
        """Return JSON types."""
        return asdict(self)

    @classmethod
    def from_dict(cls, values: Any, *, joined: bool = False) -> Genesis:
        """Read what `to_dict` has returned, at a site that has `joined` later or not. Raises LedgerError."""
        try:
            members = tuple(Voter(**member) for member in values["members"])
            texts = [str(values[key]) for key in ("run_id", "authority", "signature")]
            genesis = cls(texts[0], members, texts[1], texts[2], dict(values["settings"]))
            if not (joined or genesis.view.members) or not owner_key(genesis.authority):
                raise ValueError("it names no participants")
            return genesis
        except (KeyError, TypeError, ValueError) as error:
            raise LedgerError(f"The ledger's first line does not describe the beginning of a run: {error}") from None


@dataclass(frozen=True)
class RunIdentity:
    """Tells runs apart, also those with one id."""

    run_id: str
    config_hash: str
    owner: str
    """The owner's `fingerprint`."""

    @classmethod
    def of(cls, genesis: Genesis) -> RunIdentity:
        """Return the identity of the run with this genesis."""
        return cls(genesis.run_id, genesis.config_hash, fingerprint(genesis.authority))


def settings_hash(settings: Mapping[str, Any]) -> str:
    """Return the hash with which participants compare their settings, 32 hex digits."""
    return hashlib.blake2b(json.dumps(as_hashed(settings), sort_keys=True).encode(), digest_size=16).hexdigest()


def owner_key(authority: str) -> Ed25519PublicKey:
    """Return the key in an owner's certificate. Raises ValueError."""
    key = x509.load_pem_x509_certificate(authority.encode()).public_key()
    if not isinstance(key, Ed25519PublicKey):
        raise ValueError("the owner's certificate has no Ed25519 key")
    return key


def fingerprint(authority: str) -> str:
    """Return the first half of an owner's key in hex, by which people compare owners. Raises ValueError."""
    raw = owner_key(authority).public_bytes(serialization.Encoding.Raw, serialization.PublicFormat.Raw)
    return raw.hex()[:32]
