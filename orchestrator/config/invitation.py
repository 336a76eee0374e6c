"""Gives the config the facts that an invited site reads from its tickets.

A run can span several *sites*, each with its own command and config. The owner's `tessera invite` writes a folder of
*tickets* for them, the *invitation*. It also has the settings that follow from data or a model which a site may lack.
The core only declares these types, and an extension reads the files. A *sealed* run encrypts its checkpoints, which
only its *trustees* can open.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from orchestrator.config.run_config import RunConfig
from sharding.extensions import Hook

INVITATION_DIR = "mesh.invitation_dir"

Settings = Mapping[str, Any]
"""Key such as `train.steps` -> value."""


@dataclass(frozen=True)
class RunData:
    """What a ticket says about the run's data, for sites that have another corpus or none."""

    fingerprint: str
    """`data.fingerprint`."""
    vocab_size: int
    """The vocabulary size of the model."""
    tokenizer_hash: str
    """`data.tokenizer_hash`."""

    @classmethod
    def of(cls, config: RunConfig) -> RunData:
        """Return what a config says, once it is resolved or has been filled from a ticket."""
        return cls(config.data.fingerprint, config.model.vocab_size, config.data.tokenizer_hash)


@dataclass(frozen=True)
class Sealing:
    """What sites need of a sealed run, since they lack the keys of its owner and its trustees."""

    keys: dict[str, str]
    """Name -> public key, of the owner and of the trustees that the owner's machine plays."""
    endorsement: str
    """The owner's signature of the run's certificate authority, in hex. Trustees answer only an endorsed run."""
    trustees: tuple[str, ...] = ()
    """`checkpoint.trustees` for sites whose configs name none. If it is empty, the owner is the only trustee."""
    threshold: int = 0


class Invitation(Protocol):
    """What the tickets of `tessera invite` mean for a site's config.

    Each site fills in its own defaults, and all have to sign the same settings. So a run keeps the rules of the release
    that has written its invitation. The three `has_...` properties are true only for invitations of older releases.
    """

    @property
    def settings(self) -> Settings:
        """The settings that follow from the data or the model, which a site may not have."""

    @property
    def has_former_defaults(self) -> bool:
        """Whether the run takes the old defaults that `defaults` returns, and none for fine-tuning."""

    @property
    def has_fixed_defaults(self) -> bool:
        """Whether the driver must not choose settings from the hardware; see `unset.py`."""

    @property
    def has_former_start(self) -> bool:
        """Whether its sites choose the start of a resumed run as `migrations/earlier_starts.py` does."""

    def defaults(self, config: RunConfig, given: Collection[str]) -> dict[str, Any]:
        """Return the defaults in which its run differs from a new one, for a config that names the keys `given`."""


_READ_INVITATION: Hook[Callable[[RunConfig], Invitation | None]] = Hook("orchestrator", "roster", "read_invitation")
_READ_SEALING: Hook[Callable[[Path], Sealing | None]] = Hook("orchestrator", "roster", "read_sealing")


def invitation_of(config: RunConfig) -> Invitation | None:
    """Return the invitation of a site; None without a readable one, which the run's start then explains."""
    if not config.site.is_invited:
        return None
    return _READ_INVITATION.require(INVITATION_DIR)(config)


def ticket_settings(config: RunConfig) -> Settings:
    """Return the settings of the site's tickets that its config does not have yet.

    A guest's whole config is made from its ticket, so nothing is returned for a guest. An invited site has a config of
    its own, and takes from its tickets only the settings that follow from the data or the model.
    """
    invitation = invitation_of(config)
    return invitation.settings if invitation else {}


def invited_sealing(folder: Path) -> Sealing | None:
    """Return how the invitation in a folder is sealed; None if it is plain, or cannot be read."""
    return _READ_SEALING.require(INVITATION_DIR)(folder)
