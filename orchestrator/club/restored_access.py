"""What a restore does with API keys and with the budgets of grants.

Neither side's revocations and spent scores are undone. What has happened since the backup and is lost with the disk
cannot be known, so restored keys stay off until the user confirms them.
"""

from __future__ import annotations

import fcntl
import os
import re
import time
from dataclasses import dataclass, field
from pathlib import Path

from checkpoint.storage.atomic_file import atomic_write
from orchestrator.inference.gateway.keys import KeyFile, KeyFileError

_REVOCATION = re.compile(rb'"hash":\s*"([0-9a-f]{64})"[^{}]*?"revoked":\s*"([0-9][0-9TZ:-]*)')


@dataclass
class RestoredKeys:
    """What has become of the API keys of a backup, by their names."""

    unconfirmed: list[str] = field(default_factory=list)
    """They are back, but off."""
    revoked: list[str] = field(default_factory=list)
    """They have worked here, but the backup has them as revoked."""
    left_out: list[str] = field(default_factory=list)
    """Only the backup has them. The machine has a file of its own, so they were not taken."""
    problem: str = ""
    """Why no key was taken, as a sentence."""
    damaged_copy: Path | None = None
    """Where the machine's damaged file is now."""
    is_replaced: bool = False
    """Whether the backup's file has taken the place of a damaged one."""


def restore_api_keys(saved: Path, here: Path, *, is_damaged: bool) -> RestoredKeys:
    """Take a backup's file if the machine has none that is whole, and otherwise its revocations. Raises OSError."""
    if not saved.exists():
        return RestoredKeys()
    try:
        keys = KeyFile(str(saved)).read()
    except KeyFileError:
        return RestoredKeys(problem="Its file of API keys is damaged, or of a later version of Tessera.")
    own = KeyFile(str(here))
    revocations = {key.hash: key.revoked for key in keys if key.revoked}
    try:
        if is_damaged or not os.path.lexists(here):
            return _replace_keys(saved, own)
        known = {key.hash for key in own.read()}
        left_out = [key.name for key in keys if not key.revoked and key.hash not in known]
        return RestoredKeys(revoked=own.take_revocations(revocations), left_out=left_out)
    except KeyFileError as error:
        return RestoredKeys(problem=f"{error} Move it away, and restore again.")


def _replace_keys(saved: Path, own: KeyFile) -> RestoredKeys:
    """Replace a file that is missing or damaged. The revocations that are still legible in it stay in force."""
    restored = RestoredKeys(is_replaced=own.path.exists())
    remains = own.path.read_bytes() if restored.is_replaced else b""
    if remains.strip(b"\0"):
        restored.damaged_copy = own.path.with_name(f"{own.path.name}.damaged-{time.time_ns()}")
        with atomic_write(restored.damaged_copy) as file:
            file.write(remains)
    legible = {digest.decode(): when.decode() for digest, when in _REVOCATION.findall(remains)}
    KeyFile(str(saved)).take_revocations(legible)
    restored.unconfirmed = KeyFile(str(saved)).suspend_all()  # first, since a gateway may be reading the own file
    with atomic_write(own.path) as file:
        file.write(saved.read_bytes())
    return restored


def restore_spent_scores(saved: Path, here: Path) -> int:
    """Give each grant the higher of its two counts, and return how many had none here. Raises OSError."""
    unknown = 0
    for path in sorted(saved.glob("*")):
        spent = _count(path.read_bytes()) if path.is_file() else None
        if spent is None:
            continue
        here.mkdir(mode=0o700, exist_ok=True)
        # A participant may be counting meanwhile, under the same lock.
        with open(os.open(here / path.name, os.O_RDWR | os.O_CREAT, 0o600), "r+b", buffering=0) as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            known = _count(file.read(32))
            if known is None:
                unknown += 1
            if known is None or known < spent:
                line = b"%d\n" % spent
                os.pwrite(file.fileno(), line, 0)
                file.truncate(len(line))
                os.fsync(file.fileno())
    return unknown


def _count(data: bytes) -> int | None:
    return int(data) if data.strip().isdigit() and len(data) <= 32 else None
