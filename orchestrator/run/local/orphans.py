"""Finds the run of a command whose driver has died, so that repeating the command attaches to it (`attach.py`).

Each driver stores hashes of its settings in its *note* (`active_runs.py`), and holds a lock beside it. A note with a
free lock and a Ray cluster that answers is an *orphan*. Ray reads its token on import, and the note has that token, so
this module must not import Ray.
"""

from __future__ import annotations

import contextlib
import hashlib
import json

from checkpoint.storage.file_lock import is_locked
from orchestrator.config.loading import as_dict
from orchestrator.config.run_config import SLURM, RunConfig
from orchestrator.run.local.active_runs import ActiveRun, note_files
from orchestrator.run.local.run_claim import site_claim_name

DRIVER_SECTIONS = ("public", "telemetry")
"""Only the driver reads these sections, so its replacement may have other values there."""


def command_settings(config: RunConfig) -> dict[str, str]:
    """Return a hash of each setting that the same command repeats. Values may have secrets, which notes must not show.

    Returns nothing for a command that cannot attach: guests and clubs come back through their runner, the faults
    of a simulation would be injected twice, and a Slurm job ends with its driver.
    """
    site = config.site
    if site.returns or not site.trains or config.faults or config.churn or config.ray.address == SLURM:
        return {}
    hashes = {}
    named = config.checkpoint.named
    for section, values in as_dict(config).items():
        if section in DRIVER_SECTIONS or not isinstance(values, dict):
            continue
        for name, value in values.items():
            key = f"{section}.{name}"
            # Ignore what a command has inherited from a checkpoint: the first start may not have had one yet.
            is_stored = bool(named) and key not in named
            text = "" if is_stored else json.dumps(value, sort_keys=True, default=str)
            hashes[key] = hashlib.blake2b(text.encode(), digest_size=4).hexdigest()
    return hashes


def differing_settings(note: ActiveRun, config: RunConfig) -> list[str]:
    """Return the settings in which a command differs from the one that has left a note."""
    current = command_settings(config)
    return [key for key, value in note.settings.items() if current.get(key) != value]


def orphaned_run(config: RunConfig) -> ActiveRun | None:
    """Return the note of a dead driver whose place this command would take, if its Ray cluster still answers.

    With a `run_id`, that is the run of this id. Without one, it is a run that the same settings have started.
    """
    if not command_settings(config):
        return None
    # The note of a run that was lost with its head stays, and a new head may answer at the same address.
    for path in note_files():
        note = ActiveRun.read(path)
        if note is None or not note.settings or path.stem != site_claim_name(note.run_id, config):
            continue
        is_same_run = note.run_id == config.run_id if config.run_id else not differing_settings(note, config)
        if is_same_run and not is_locked(path.with_suffix(".lock")):
            with contextlib.suppress(OSError, UnicodeError):  # its cluster has ended, too
                note.check_reachable()
                return note
    return None
