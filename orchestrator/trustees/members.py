"""Finds the checkpoints that this machine keeps as a member, and the key with which its person is their trustee."""

from __future__ import annotations

import re
from pathlib import Path

from actors.participant.storage.state_dir import kept_stores
from checkpoint.catalog import catalog
from checkpoint.format.seal import OWNER
from checkpoint.sealing.resealing import charters_after
from checkpoint.storage.store import Store
from orchestrator.trustees.key_folder import KEY_FILE, KeyFolder, folder_of, local_keys

FURTHER_MACHINE = re.compile(r"-[0-9]+$")
"""The suffix of the name of a person's second or later ticket."""


def member_key(name: str) -> KeyFolder:
    """Return the key with which a guest is a trustee. The first call makes it. Raises TrusteeError, OSError.

    A further machine of a person, such as Ada-2, has her key if that is here.
    """
    person = FURTHER_MACHINE.sub("", name)
    has_key = {one for one in (name[:32], person) if (folder_of(one) / KEY_FILE).exists()}
    return KeyFolder.load_or_create(person if has_key == {person} else name[:32])


def kept_here(run_id: str = "") -> list[tuple[KeyFolder, str]]:
    """Return this person's key and folder of checkpoints for a club, or for each. Raises ValueError."""
    return [(_key_for(store), str(store)) for store in kept_stores(run_id)]


def _key_for(store: Path) -> KeyFolder:
    """Return the member's own key, unless only another one of this machine is a trustee, such as a restored one."""
    own = KeyFolder.load_or_create(OWNER) if (store.parent / OWNER).is_dir() else member_key(store.parent.name)
    kept = Store.open(str(store))
    seal = next((one.manifest.seal for one in catalog(kept) if one.manifest and one.manifest.seal), None)
    trustees = set() if seal is None else set(seal.trustees).union(*(x.trustees for x in charters_after(kept, seal)))
    return next((one for one in (own, *local_keys()) if str(one.key.public) in trustees), own)
