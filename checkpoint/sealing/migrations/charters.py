"""The charters of version 0.6.0, which people signed themselves, before clubs had a log.

trust/runs/<club>/charter-<name>    a charter or a proposal
trust/runs/<club>/consent-<name>    one signature of it
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import replace

from pydantic import TypeAdapter

from checkpoint import mailbox
from checkpoint.sealing.format.charter import CHARTER, Charter, logged_charters
from checkpoint.storage.store import Store

_CHARTER = TypeAdapter(Charter)
CONSENT = "consent-"


def stored_charters(store: Store, training: str) -> list[Charter]:
    """Return all charters in a store, those of the log first. Raises StoreError."""
    return [*(one for one in logged_charters(store) if one.training == training), *signed_charters(store, training)]


def signed_charters(store: Store, training: str) -> list[Charter]:
    """Return the charters and proposals of version 0.6.0, each with its valid signatures. Raises StoreError."""
    folder = mailbox.run_folder(training)
    found: dict[str, Charter] = {}
    for data in mailbox.contents(store, folder, CHARTER):
        with contextlib.suppress(ValueError):  # any member may have put it there
            charter = _CHARTER.validate_json(mailbox.binary(mailbox.open_document("charter", data), "charter"))
            found[charter.digest] = replace(charter, signatures=())
    for digest, trustee, signature in _consents(store, folder) if found else ():
        if digest in found and replace(found[digest], signatures=((trustee, signature),)).signers:
            signatures = sorted({*found[digest].signatures, (trustee, signature)})
            found[digest] = replace(found[digest], signatures=tuple(signatures))
    return [found[digest] for digest in sorted(found)]


def _consents(store: Store, folder: str) -> Iterator[tuple[str, str, str]]:
    for data in mailbox.contents(store, folder, CONSENT):
        with contextlib.suppress(ValueError):
            consent = mailbox.open_document("consent", data)
            yield consent.text("charter", 64), consent.text("trustee", 256), consent.text("signature", 128)
