"""`tessera trustee grant`: the trustees sign a file, one after the other, that allows scores of a sealed model."""

from __future__ import annotations

import secrets
import shlex
from dataclasses import dataclass, replace
from pathlib import Path

from rich.console import Console

from actors.inference.serving.grants import LARGEST_SHARE, MAX_GRANT, Grant
from actors.interface.tallies import MAX_ACCOUNT
from checkpoint.sealing.resealing import charters_after
from checkpoint.sealing.stored_keys import load_keys
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.artifacts.export.places import find_checkpoint
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.config.job_files import check_outside_job
from orchestrator.trustees.key_folder import KeyFolder, TrusteeError, played_keys
from orchestrator.trustees.members import kept_here


def read_grant(path: Path) -> Grant:
    """Return the grant in a file, also after a mail program has broken its line. Raises TrusteeError."""
    try:
        with path.open("rb") as file:
            content = file.read(4 * MAX_GRANT)
    except OSError as error:
        raise TrusteeError(f"The grant {path} cannot be read: {error.strerror or error}.") from None
    if (grant := Grant.parse("".join(chr(byte) for byte in content if 32 < byte < 127))) is None:
        raise TrusteeError(f"{path} is no grant, or is damaged. `tessera trustee grant` writes one.")
    return grant


@dataclass(frozen=True)
class GrantOptions:
    """The flags of `tessera trustee grant`, whose help explains them."""

    store: str
    commit: int | None
    tokens: int
    account: str
    key: str
    file: str


def sign_grant(options: GrantOptions, console: Console) -> int:
    """Sign the grant with the terms of the command line, and say whether it is complete. Raises ValueError, OSError."""
    check_outside_job("--file", options.file)
    found = find_checkpoint(options.store, options.commit)
    manifest = found.manifest
    path = Path(options.file).expanduser()
    if manifest.seal is None:
        raise TrusteeError("This checkpoint is not sealed, so `tessera eval` reads it without a grant.")
    seal = load_keys(found.store, manifest).terms
    if len(options.account) > MAX_ACCOUNT or not options.account.isprintable() or options.tokens >= 2**63:
        raise TrusteeError("--account must be the name of an API key, and --tokens below 2^63.")
    charters = charters_after(found.store, manifest.seal)
    grant = Grant(
        charters[-1].owner if charters else seal.owner,
        seal.training,
        manifest.id.commit,
        options.account,
        options.tokens,
        secrets.token_bytes(16),
    )
    if path.exists():  # a trustee signs only what it has typed itself
        begun = read_grant(path)
        if begun != (grant := replace(grant, nonce=begun.nonce, signatures=begun.signatures)):
            raise TrusteeError(
                f"{path} is for {_terms(begun)}. Give the same terms to sign it, or name another --file."
            )
    keys = [KeyFolder.load(options.key)] if options.key else [*(key for key, _ in kept_here()), *played_keys()]
    if not (own := [one.key for one in keys if str(one.key.public) in seal.trustees]):
        raise TrusteeError(f"A grant needs {seal.needed}. If you are one, name your key with --key.")
    for key in own:
        grant = grant.signed_by(key)
    with atomic_write(path, 0o600) as file:
        file.write(f"{grant}\n".encode())
    lines = [f"You have signed {path} for {_terms(grant)}."]
    model = saved_settings(manifest)["model"]
    if grant.tokens > LARGEST_SHARE * (head := model["vocab_size"] * model["hidden_size"]):
        lines.append(f"Warning: this many scores can give away much of the head, which has {head:,} parameters.")
    if (missing := seal.threshold - grant.signers(seal.trustees)) > 0:
        lines.append(f"It needs {missing} more of the trustees: send them the file, and they run the same command.")
    else:
        flag = f"--grant {shlex.quote(str(path))}"
        lines.append(f"It is complete. Whoever has the file can evaluate the run with `{flag}`.")
    console.print("\n".join(lines))
    return 0


def _terms(grant: Grant) -> str:
    who = f"with the API key {grant.account!r}" if grant.account else "without an API key"
    return f"{grant.tokens:,} scores of commit {grant.commit} of {grant.training!r}, asked {who}"
