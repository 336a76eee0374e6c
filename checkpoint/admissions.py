"""Which machine may get the trained weights of which layers, in a club whose trustees decide that.

A machine is admitted by its seat in the newest charter. A seat names the machine's key, since the host can print a
ticket under any name.

    trust/runs/<club>/applicant-<name>    a machine asks for a stage
    trust/runs/<club>/approval-<name>     of version 0.6.0, where enough of these admitted it without a seat
"""

from __future__ import annotations

import contextlib
import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace

from pydantic import TypeAdapter

from checkpoint.config import CheckpointConfig
from checkpoint.format.holdings import Holding
from checkpoint.sealing import mailbox
from checkpoint.sealing.charter import CHARTER, Charter, Seat, Spans, followed, logged_charters, machine_code
from checkpoint.sealing.keys import PrivateKey, PublicKey
from checkpoint.storage.store import Store

APPLICANT = "applicant-"
APPROVAL = "approval-"


def spans_of(layers: Iterable[int]) -> Spans:
    """Return layers as ranges."""
    return Holding.of("", "", layers).spans


def admitted_entries(seats: Iterable[Seat]) -> list[str]:
    """Return `checkpoint.admitted` for the seats of a charter."""
    return [f"{machine_code(one.key)} {first} {stop}" for one in sorted(seats) for first, stop in one.spans]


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


@dataclass(frozen=True)
class Applicant:
    """A machine that waits for its admission. Only its certificates prove the name."""

    name: str
    key: str
    """The machine's peer id."""
    credential: str
    """The machine's certificates, in hex."""
    stage: int
    """The one that the run would give it."""
    spans: Spans
    number: int = 0
    """The number of the request. Of a machine's requests, only the one with the highest counts."""

    def post(self, store: Store, training: str) -> None:
        """Put it into the store. Raises StoreError."""
        data = mailbox.document("applicant", {"applicant": _APPLICANT.dump_json(self).hex()})
        mailbox.post(store, mailbox.run_folder(training), [(APPLICANT, data)])

    @staticmethod
    def parse(data: bytes) -> Applicant:
        """Read what `post` has stored. Raises ValueError."""
        return _APPLICANT.validate_json(mailbox.binary(mailbox.open_document("applicant", data), "applicant"))


_APPROVAL = TypeAdapter(Approval)
_APPLICANT = TypeAdapter(Applicant)


def stored_applicants(store: Store, training: str) -> list[Applicant]:
    """Return the requests of all that have ever asked, the newest last. Raises StoreError."""
    found = []
    for data in mailbox.contents(store, mailbox.run_folder(training), APPLICANT):
        with contextlib.suppress(ValueError):  # any member may have put it there
            found.append(Applicant.parse(data))
    return sorted(found, key=lambda one: (one.number, one.stage))


class Admissions:
    """What one reader knows of a run's admissions. It checks each signature itself.

    Args:
        rules: of the run. They have the trustees and the seats of its charter.
    """

    def __init__(self, rules: CheckpointConfig) -> None:
        self._rules = rules
        self.approvals: list[Approval] = []
        """The approvals of the present trustees."""
        self._charter: Charter | None = None
        """The newest one that the log has made."""
        self._logged: list[str] = []
        self._read: set[str] = set()
        self._layers: dict[str, frozenset[int]] = {}
        """Peer id -> the layers that the approvals so far give it."""

    @property
    def is_needed(self) -> bool:
        """Whether the trustees admit, and not the host alone. A club's config may be tried in a run that is no club."""
        return self._rules.admission == "trustees" and bool(self._rules.club)

    def read(self, store: Store) -> bool:
        """Take the admissions that have come to the store, and return whether there were any. Raises StoreError."""
        return self._read_charters(store) or (self._charter is None and self.read_approvals(store))

    def _read_charters(self, store: Store) -> bool:
        if (logged := mailbox.listed(store, mailbox.LOG, CHARTER)) == self._logged:
            return False
        stored = logged_charters(store)
        chain = followed([one for one in stored if one.digest == self._rules.club][:1], stored)
        self._logged = logged if len(chain) == len(logged) else []  # a wrong file is replaced under the same name
        if not chain or chain[-1] == self._charter:
            return False
        self._charter = chain[-1]
        self._layers = {}
        return True

    def read_approvals(self, store: Store) -> bool:
        """Count only the approvals of version 0.6.0, and return whether there were new ones. Raises StoreError."""
        rules = self._rules
        found = []
        for path in mailbox.listed(store, mailbox.run_folder(rules.training), APPROVAL, self._read):
            data = mailbox.read(store, path)
            self._read.add(path)
            with contextlib.suppress(ValueError):  # any member may have put it there
                approval = Approval.parse(data)
                is_trustee = PublicKey.parse(approval.trustee) in map(PublicKey.parse, rules.trustees)
                found += [approval] * (is_trustee and approval.club == rules.club)
        if found:  # another thread may be asking, so both are replaced whole
            self.approvals = [*self.approvals, *found]
            self._layers = {}
        return bool(found)

    def layers(self, peer_id: str) -> frozenset[int]:
        """Return the layers to which a machine is admitted."""
        known = self._layers
        if peer_id not in known:
            known[peer_id] = self.layers_of_code(machine_code(peer_id))
        return known[peer_id]

    def layers_of_code(self, code: str) -> frozenset[int]:
        """Return the layers to which a machine is admitted, if only its code is known."""
        rules = self._rules
        entries = (one.split() for one in rules.admitted)
        seated = Holding("", "", tuple((int(first), int(stop)) for name, first, stop in entries if name == code)).layers
        if (charter := self._charter) is not None:
            if any(machine_code(one.key) == code for one in charter.removed):
                return frozenset()
            return seated.union(*(one.layers for one in charter.seats if machine_code(one.key) == code))
        owner = PublicKey.parse(rules.owner)
        own = [one for one in self.approvals if one.code == code]
        signed = {(key, layer) for one in own if (key := PublicKey.parse(one.trustee)) != owner for layer in one.layers}
        needed = max(1, rules.trustees_needed - (owner in map(PublicKey.parse, rules.trustees)))
        return seated | {layer for layer, count in Counter(layer for _, layer in signed).items() if count >= needed}

    def admits(self, peer_id: str, layers: Iterable[int]) -> bool:
        """Whether a machine may get the trained weights of these layers, or their keys."""
        return not self.is_needed or self.layers(peer_id).issuperset(layers)
