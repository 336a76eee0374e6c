"""Carries the requests of a resume, a rollback or serving to trustees that cannot see the store, and back."""

from __future__ import annotations

import contextlib
from pathlib import Path

from checkpoint.format.errors import CheckpointError
from checkpoint.format.strict_json import MalformedError
from checkpoint.load import load_manifest
from checkpoint.sealing import mailbox
from checkpoint.sealing.requests import KeyAnswer, KeyRequest
from checkpoint.storage.store import Store
from orchestrator.artifacts.trustee.consent import proof_paths, read_bundle, write_bundle
from orchestrator.artifacts.trustee.key_folder import TrusteeError

# The two kinds of files. Neither has anything that opens a checkpoint for whoever reads it.
REQUESTS = "key-requests"
ANSWERS = "key-answers"

_ANSWERED = f"{mailbox.TRUST}/answers"


def write_requests(store: Store, path: Path) -> int:
    """Write the requests of participants with their proofs, and return their number. Raises ValueError, OSError."""
    paths = set[str]()
    count = 0
    for name in mailbox.listed(store, mailbox.REQUESTS):
        with contextlib.suppress(MalformedError, CheckpointError):  # it is forged, or its checkpoint is long gone
            request = KeyRequest.parse(mailbox.read(store, name))
            if not request.is_export:
                paths |= {name, *proof_paths(store, load_manifest(store, request.checkpoint))}
                count += 1
    if not count:
        raise TrusteeError("No participant asks for keys there. Repeat this command while the run waits for them.")
    write_bundle(path, REQUESTS, store, sorted({*paths, *mailbox.listed(store, f"{mailbox.TRUST}/runs")}))
    return count


def read_requests(path: Path) -> Store:
    """Return a store in memory with the content of `write_requests`. Raises TrusteeError, OSError."""
    return _read(path, REQUESTS, "`tessera trustee ask`")


def write_answers(store: Store, path: Path) -> int:
    """Write the answers that a trustee has left in such a store, and return their number. Raises OSError."""
    write_bundle(path, ANSWERS, store, answers := mailbox.listed(store, _ANSWERED))
    return len(answers)


def post_answers(path: Path, store: Store) -> list[KeyAnswer]:
    """Put the answers of a file where the participants look for them. Raises ValueError, OSError."""
    found = [KeyAnswer.parse(one) for one in mailbox.contents(_read(path, ANSWERS, "`tessera trustee run`"), _ANSWERED)]
    asked = set()
    for data in mailbox.contents(store, mailbox.REQUESTS):
        with contextlib.suppress(MalformedError):
            asked.add(KeyRequest.parse(data).code)
    if not found or any(one.request not in asked for one in found):
        raise TrusteeError(f"{path} does not answer the requests in this store.")
    for one in found:
        mailbox.post(store, mailbox.answers_folder(one.request), [("", one.to_bytes())])
    return found


def _read(path: Path, kind: str, writer: str) -> Store:
    try:
        return read_bundle(path, kind)[0]
    except (ValueError, TypeError) as error:
        raise TrusteeError(f"{path} is not what {writer} writes: {str(error).rstrip('.')}.") from None
