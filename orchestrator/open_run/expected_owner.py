"""Whose public page a user means. Anybody can write a page whose records fit, with keys of their own."""

from __future__ import annotations

from pathlib import Path

from actors.participant.storage.state_dir import joined_folders, state_folder
from actors.transport.security.identity import authority_id
from orchestrator.config.run_config import ConfigError
from orchestrator.open_run.admission.line import PublicLine, is_public_line
from orchestrator.open_run.public_page.check import IsOwner


def expected_owner(line: str, certificate: str) -> IsOwner:
    """Return the check of `--line`, of `--owner`, or else by the lines that this user has used. Raises ConfigError."""
    if line and certificate:
        raise ConfigError("--line and --owner both name the owner. Give one of them.")
    if line:
        given = PublicLine.decode(next(filter(is_public_line, line.split()), line))  # also the whole `tessera join`
        return lambda run_id, owner: (run_id, owner) == (given.run_id, given.owner)
    if certificate:
        try:
            key = authority_id(Path(certificate).expanduser().read_bytes())
        except OSError, ValueError:
            raise ConfigError(f"--owner {certificate} is no certificate that can be read.") from None
        return lambda run_id, owner: owner == key
    return _has_joined


def _has_joined(run_id: str, owner: str) -> bool | None:
    """A contributor keeps a machine key for each owner, in a folder that is named by the beginning of that key."""
    owners = {path.name for path in (state_folder() / "account" / "machines").glob("*")}
    return owner[:16] in owners if owners and joined_folders(run_id) else None
