"""A club's charter says who its trustees, its host and its members are. Only its trustees can change it.

The founders confirm the first charter. Each later one names the hash of the one before, and counts once enough of that
one's trustees have signed it. Proposals and signatures are files in the store, so they reach every member:

    trust/runs/<club>/charter-<name>    a charter, with or without enough signatures
    trust/runs/<club>/consent-<name>    one trustee's signature of a charter
"""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from itertools import pairwise
from typing import Literal

from blake3 import blake3
from pydantic import TypeAdapter

from checkpoint.format.holdings import Holding
from checkpoint.format.seal import MAX_TRUSTEES
from checkpoint.sealing import mailbox
from checkpoint.sealing.keys import PrivateKey, PublicKey
from checkpoint.storage.store import Store

CHARTER = "charter-"
CONSENT = "consent-"
Admission = Literal["host", "trustees"]
Spans = tuple[tuple[int, int], ...]
"""The first layer of each range, and one past its last."""


def short_code(data: bytes, groups: int) -> str:
    """Return a hash that people can read to each other, in groups of four characters with 20 bits each."""
    text = base64.b32encode(blake3(data).digest()).decode().lower()
    return "-".join(text[at : at + 4] for at in range(0, 4 * groups, 4))


def machine_code(peer_id: str) -> str:
    """Return the code by which a trustee knows that a key is that of a friend's machine."""
    return short_code(f"tessera/machine/1\n{peer_id}".encode(), 4)


@dataclass(frozen=True, order=True)
class Seat:
    """A machine, and the layers whose trained weights it may have."""

    name: str
    person: str
    """The group in its certificate, such as `site-ada`."""
    key: str
    """Its peer id."""
    spans: Spans

    @property
    def layers(self) -> frozenset[int]:
        """All of them."""
        return Holding("", "", self.spans).layers


@dataclass(frozen=True)
class Charter:
    """One state of a club's rules."""

    training: str
    """The club's id."""
    trustees: tuple[str, ...]
    """Their public keys."""
    threshold: int
    owner: str
    """The public key of the host's person."""
    host: str
    """The name of her machine."""
    authority: str
    """Her certificate, in PEM. It signs tickets and notices."""
    admission: Admission = "host"
    """Who decides that a machine gets trained weights."""
    seats: tuple[Seat, ...] = ()
    """Empty in the first charter of a club that release 4eb6c0eb has founded."""
    number: int = 0
    previous: str = ""
    """The hash of the charter before it."""
    contacts: tuple[str, ...] = ()
    """The addresses of a new host."""
    signatures: tuple[tuple[str, str], ...] = ()
    """Each is a public key and its signature of `text`, in hex."""

    @cached_property
    def text(self) -> bytes:
        """What trustees sign."""
        return b"tessera/charter/1\n" + json.dumps(asdict(replace(self, signatures=())), sort_keys=True).encode()

    @cached_property
    def digest(self) -> str:
        """Stands for it, whoever has signed."""
        return blake3(self.text).hexdigest(16)

    @property
    def code(self) -> str:
        """By which people compare it. It is long enough that nobody finds two charters with one code."""
        return short_code(self.text, 5)

    @property
    def signers(self) -> set[PublicKey]:
        """Those whose signatures are valid."""
        found = set()
        for name, signature in self.signatures[: 2 * MAX_TRUSTEES]:
            with contextlib.suppress(ValueError):
                if (key := PublicKey.parse(name)).has_signed(self.text, bytes.fromhex(signature)):
                    found.add(key)
        return found

    @property
    def trustee_keys(self) -> set[PublicKey]:
        """Raises ValueError for a malformed one."""
        return set(map(PublicKey.parse, self.trustees))

    def seat(self, key: str) -> Seat | None:
        """Return that of a machine, by its peer id."""
        return next((one for one in self.seats if one.key == key), None)

    def amends(self, before: Charter) -> bool:
        """Whether it is a sound proposal for the charter after that one. It may lack signatures."""
        if (self.training, self.number, self.previous) != (before.training, before.number + 1, before.digest):
            return False
        with contextlib.suppress(ValueError):
            PublicKey.parse(self.owner)
            count = len(self.trustee_keys)
            return 2 <= count == len(self.trustees) <= MAX_TRUSTEES and count / 2 < self.threshold <= count
        return False

    def follows(self, before: Charter) -> bool:
        """Whether it has taken the place of that one. A host needs no consent to hand over her own role."""
        if not self.amends(before):
            return False
        signers = self.signers
        if len(signers & before.trustee_keys) >= before.threshold:
            return True
        rules = ("trustees", "threshold", "admission")
        is_unchanged = all(getattr(self, name) == getattr(before, name) for name in rules)
        # Under the trustees' rule, seats are admissions. Those that approvals have added stay valid without a seat.
        has_same_seats = before.admission == "host" or all(one in before.seats or not one.spans for one in self.seats)
        return is_unchanged and has_same_seats and PublicKey.parse(before.owner) in signers


_CHARTER = TypeAdapter(Charter)


def is_chain(charters: Sequence[Charter]) -> bool:
    """Whether each of these has taken the place of the one before it."""
    return all(after.follows(before) for before, after in pairwise(charters))


def begins_with(charters: Sequence[Charter], first: Sequence[Charter]) -> bool:
    """Whether a chain is another one, or goes on from it."""
    return [one.digest for one in charters[: len(first)]] == [one.digest for one in first]


def post_charters(store: Store, charters: Iterable[Charter]) -> None:
    """Put charters or proposals into a store, with the signatures that they have. Raises StoreError."""
    for charter in charters:
        folder = mailbox.run_folder(charter.training)
        bare = mailbox.document("charter", {"charter": _CHARTER.dump_json(replace(charter, signatures=())).hex()})
        consents = [_consent(charter, *one) for one in charter.signatures]
        mailbox.post(store, folder, [(CHARTER, bare), *((CONSENT, one) for one in consents)])


def post_consent(store: Store, charter: Charter, trustee: PrivateKey) -> None:
    """Sign a proposal. Raises StoreError."""
    signature = trustee.sign(charter.text).hex()
    post_charters(store, [replace(charter, signatures=((str(trustee.public), signature),))])


def _consent(charter: Charter, trustee: str, signature: str) -> bytes:
    return mailbox.document("consent", {"charter": charter.digest, "trustee": trustee, "signature": signature})


def stored_charters(store: Store, training: str) -> list[Charter]:
    """Return all charters and proposals in a store, each with its valid signatures. Raises StoreError."""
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
            fields = mailbox.open_document("consent", data)
            yield fields.text("charter", 64), fields.text("trustee", 256), fields.text("signature", 128)


def followed(known: Sequence[Charter], stored: Sequence[Charter]) -> tuple[Charter, ...]:
    """Return a chain with all that has followed it. Of two that follow one charter, all members take the same."""
    chain = list(known)
    while chain and (after := next((one for one in stored if one.follows(chain[-1])), None)) is not None:
        signers = {str(key) for key in chain[-1].trustee_keys} | {*chain[-1].trustees, chain[-1].owner}
        chain.append(replace(after, signatures=tuple(one for one in after.signatures if one[0] in signers)))
    return tuple(chain)
