"""Which machine may get the trained weights of which layers, in a club whose trustees decide that.

A machine is admitted by its seat in the newest charter. A seat names the machine's key, since the host can print a
ticket under any name.

    trust/runs/<club>/applicant-<name>    a machine asks for a stage
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from dataclasses import dataclass

from pydantic import TypeAdapter

from checkpoint import mailbox
from checkpoint.config import CheckpointConfig
from checkpoint.format.holdings import Holding
from checkpoint.sealing.format.charter import CHARTER, Charter, Seat, Spans, followed, logged_charters, machine_code
from checkpoint.sealing.migrations.approvals import SignedApprovals
from checkpoint.storage.store import Store

APPLICANT = "applicant-"


def spans_of(layers: Iterable[int]) -> Spans:
    """Return layers as ranges."""
    return Holding.of("", "", layers).spans


def admitted_entries(seats: Iterable[Seat]) -> list[str]:
    """Return `checkpoint.admitted` for the seats of a charter."""
    return [f"{machine_code(one.key)} {first} {stop}" for one in sorted(seats) for first, stop in one.spans]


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
        self.approvals = SignedApprovals(
            training=rules.training,
            club=rules.club,
            owner=rules.owner,
            trustees=rules.trustees,
            trustees_needed=rules.trustees_needed,
        )
        """They count only until the club has a log."""
        self._charter: Charter | None = None
        """The newest one that the log has made."""
        self._logged: list[str] = []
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
        """Count only `approvals`, and return whether there were new ones. Raises StoreError."""
        has_new = self.approvals.read(store)
        if has_new:
            self._layers = {}
        return has_new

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
        return seated | self.approvals.layers_of_code(code)

    def admits(self, peer_id: str, layers: Iterable[int]) -> bool:
        """Whether a machine may get the trained weights of these layers, or their keys."""
        return not self.is_needed or self.layers(peer_id).issuperset(layers)
