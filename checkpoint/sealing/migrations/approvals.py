"""The approvals of version 0.6.0, where enough of them admitted a machine that had no seat in a charter.

trust/runs/<club>/approval-<name>
"""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace

from pydantic import TypeAdapter

from checkpoint import mailbox
from checkpoint.format.holdings import Holding
from checkpoint.sealing.format.charter import Spans
from checkpoint.sealing.format.keys import PrivateKey, PublicKey
from checkpoint.storage.store import Store

APPROVAL = "approval-"


@dataclass(frozen=True)
class Approval:
    """One trustee's word that a machine is a friend's, and may have these layers."""

    club: str
    """The hash of the club's first charter."""
    code: str
    """The `machine_code`."""
    name: str
    """The name of the person, as the trustee knows her."""
    person: str
    """The group in which her machines have one share."""
    spans: Spans
    trustee: str = ""
    signature: str = ""

    @property
    def layers(self) -> frozenset[int]:
        """All of them."""
        return Holding("", "", self.spans).layers

    @property
    def _text(self) -> bytes:
        return b"tessera/approval/1\n" + json.dumps(asdict(replace(self, signature="")), sort_keys=True).encode()

    def post(self, store: Store, training: str, trustee: PrivateKey) -> None:
        """Sign it, and put it into the store. Raises StoreError."""
        named = replace(self, trustee=str(trustee.public))
        signed = replace(named, signature=trustee.sign(named._text).hex())
        data = mailbox.document("approval", {"approval": _APPROVAL.dump_json(signed).hex()})
        mailbox.post(store, mailbox.run_folder(training), [(APPROVAL, data)])

    @staticmethod
    def parse(data: bytes) -> Approval:
        """Read one that its trustee has signed. Raises ValueError."""
        found = _APPROVAL.validate_json(mailbox.binary(mailbox.open_document("approval", data), "approval"))
        if not PublicKey.parse(found.trustee).has_signed(found._text, bytes.fromhex(found.signature)):
            raise ValueError("its trustee has not signed it")
        return found


_APPROVAL = TypeAdapter(Approval)


class SignedApprovals:
    """What one reader has found of a run's approvals. The arguments are those of `CheckpointConfig`."""

    def __init__(self, *, training: str, club: str, owner: str, trustees: Sequence[str], trustees_needed: int) -> None:
        self._training = training
        self._club = club
        self._owner = owner
        self._trustees = trustees
        self._trustees_needed = trustees_needed
        self.found: list[Approval] = []
        """The approvals of the present trustees."""
        self._read: set[str] = set()

    def read(self, store: Store) -> bool:
        """Take those that have come to the store, and return whether there were any. Raises StoreError."""
        found = []
        for path in mailbox.listed(store, mailbox.run_folder(self._training), APPROVAL, self._read):
            data = mailbox.read(store, path)
            self._read.add(path)
            with contextlib.suppress(ValueError):  # any member may have put it there
                approval = Approval.parse(data)
                is_trustee = PublicKey.parse(approval.trustee) in map(PublicKey.parse, self._trustees)
                if is_trustee and approval.club == self._club:
                    found.append(approval)
        self.found = [*self.found, *found]  # another thread may be asking, so it is replaced whole
        return bool(found)

    def layers_of_code(self, code: str) -> set[int]:
        """Return the layers that enough trustees have approved for a machine. Its ticket is the host's approval."""
        owner = PublicKey.parse(self._owner)
        own = [one for one in self.found if one.code == code]
        signed = {(key, layer) for one in own if (key := PublicKey.parse(one.trustee)) != owner for layer in one.layers}
        needed = max(1, self._trustees_needed - (owner in map(PublicKey.parse, self._trustees)))
        return {layer for layer, count in Counter(layer for _, layer in signed).items() if count >= needed}
