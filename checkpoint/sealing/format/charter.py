"""A club's charter says who its trustees, its host and its members are. Only its trustees can change it.

The founders confirm the first charter. Each later one is the result of an entry of the club's log. It names the hash of
the one before, and has the votes by which that one's trustees have ordered the entry. So whoever has a sealed
checkpoint can follow its trustees to the present ones, without the rest of the log.

    log/charter-<hash>    a charter with its signatures
"""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, fields, replace
from functools import cached_property, lru_cache
from itertools import pairwise
from typing import Literal

from blake3 import blake3
from pydantic import TypeAdapter

from checkpoint import mailbox
from checkpoint.format.holdings import Holding
from checkpoint.format.seal import MAX_TRUSTEES
from checkpoint.sealing.format.keys import PublicKey
from checkpoint.storage.store import Store

CHARTER = "charter-"
LOGGED = f"{mailbox.LOG}/{CHARTER}"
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
    """The machine's peer id."""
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
    """The trustees' public keys."""
    threshold: int
    owner: str
    """The public key of the host's person."""
    host: str
    """The name of the host's machine."""
    authority: str
    """The host's certificate, in PEM. It signs tickets and notices."""
    admission: Admission = "host"
    """Who decides that a machine gets trained weights."""
    seats: tuple[Seat, ...] = ()
    """The seats; a stored first charter may have none."""
    number: int = 0
    previous: str = ""
    """The hash of the charter before it."""
    contacts: tuple[str, ...] = ()
    """The addresses of a new host."""
    signatures: tuple[tuple[str, str], ...] = field(default=(), compare=False)
    """Each is a public key and its signature, in hex: of `vote_text`, or without an `entry` of `text`."""
    removed: tuple[Seat, ...] = ()
    """The machines that stay out for good. One that never had a seat has only a name."""
    entry: int = 0
    """The entry of the log that has made it; 0 for the first charter, and for those stored without a log."""
    ballot: str = field(default="", compare=False)
    """Names the ballot whose votes are its signatures. Like these, it may differ between members."""

    @cached_property
    def text(self) -> bytes:
        """The charter's content as bytes. The signatures of one without an `entry` cover fewer fields."""
        values = {one.name: getattr(self, one.name) for one in fields(Charter)} | {"signatures": ()}
        for name in ("ballot",) if self.entry else ("ballot", "removed", "entry"):
            del values[name]
        return b"tessera/charter/1\n" + json.dumps(values, sort_keys=True, default=asdict).encode()

    @cached_property
    def digest(self) -> str:
        """Stands for it, whoever has signed."""
        return blake3(self.text).hexdigest(16)

    @property
    def code(self) -> str:
        """The code by which people compare charters. It is long enough that nobody finds two charters with one code."""
        return short_code(self.text, 5)

    @cached_property
    def signers(self) -> set[PublicKey]:
        """The keys whose signatures of this charter are valid."""
        return valid_signers(self.signatures, vote_text(self.ballot, self.digest) if self.entry else self.text)

    @property
    def quorum(self) -> int:
        """The number of trustees that order an entry. Any two such groups share a trustee."""
        return max(self.threshold, len(self.trustees) // 2 + 1)

    def has_removed(self, key: str, name: str = "") -> bool:
        """Whether a machine stays out, by its peer id or by the name of its ticket or delegate."""
        return any((key and one.key == key) or one.name in (name, name.partition("_")[0]) for one in self.removed)

    @property
    def trustee_keys(self) -> set[PublicKey]:
        """Raises ValueError for a malformed one."""
        return set(map(PublicKey.parse, self.trustees))

    def seat(self, key: str) -> Seat | None:
        """Return the seat of the machine with this peer id, or None."""
        return next((one for one in self.seats if one.key == key), None)

    def amends(self, before: Charter) -> bool:
        """Whether it is a sound proposal for the charter after that one. It may lack signatures."""
        if (self.training, self.number, self.previous) != (before.training, before.number + 1, before.digest):
            return False
        if (before.entry and self.entry <= before.entry) or (self.removed and not self.entry):
            return False
        with contextlib.suppress(ValueError):
            PublicKey.parse(self.owner)
            count = len(self.trustee_keys)
            is_majority = 2 <= count == len(self.trustees) <= MAX_TRUSTEES and count / 2 < self.threshold <= count
            return is_majority or (self.trustees, self.threshold) == (before.trustees, before.threshold)
        return False

    def has_quorum_of(self, before: Charter) -> bool:
        """Whether enough trustees of the charter before it have signed."""
        return len(self.signers & before.trustee_keys) >= (before.quorum if self.entry else before.threshold)

    def follows(self, before: Charter) -> bool:
        """Whether it may take the place of that one.

        The host alone signs one that changes no rule: in a club without a log to hand over her role, and in a club
        whose trustees are no members. A log that the trustees order has none of these.
        """
        if not self.amends(before):
            return False
        if self.has_quorum_of(before):
            return True
        rules = ("trustees", "threshold", "admission")
        is_unchanged = all(getattr(self, name) == getattr(before, name) for name in rules)
        has_same_seats = before.admission == "host" or all(one in before.seats or not one.spans for one in self.seats)
        return is_unchanged and has_same_seats and PublicKey.parse(before.owner) in self.signers


_CHARTER = TypeAdapter(Charter)


def vote_text(ballot: str, charter: str) -> bytes:
    """Return what a trustee's program signs in a ballot, given the hash of the charter that holds after the entry."""
    return f"tessera/vote/1\n{ballot}\n{charter}".encode()


def valid_signers(signatures: Sequence[tuple[str, str]], text: bytes) -> set[PublicKey]:
    """Return who has signed a text, given pairs of a public key and a signature in hex."""
    found = set()
    for name, signature in signatures[: 2 * MAX_TRUSTEES]:
        with contextlib.suppress(ValueError):
            if (key := PublicKey.parse(name)).has_signed(text, bytes.fromhex(signature)):
                found.add(key)
    return found


def is_chain(charters: Sequence[Charter]) -> bool:
    """Whether each of these has taken the place of the one before it."""
    return all(after.follows(before) for before, after in pairwise(charters))


def begins_with(charters: Sequence[Charter], first: Sequence[Charter]) -> bool:
    """Whether a chain is another one, or goes on from it."""
    return [one.digest for one in charters[: len(first)]] == [one.digest for one in first]


def charter_file(charter: Charter) -> tuple[str, bytes]:
    """Return the path and the content under which a charter of the log is stored."""
    return LOGGED + charter.digest, _CHARTER.dump_json(charter)


@lru_cache(maxsize=1024)
def _parsed(data: bytes) -> Charter:
    """Parse a charter. The result is cached, because a charter remembers which signatures it has checked."""
    return _CHARTER.validate_json(data)


def logged_charters(store: Store) -> list[Charter]:
    """Return the charters in the folder of the log. Their signatures have yet to be checked. Raises StoreError."""
    found = []
    for data in mailbox.contents(store, mailbox.LOG, CHARTER):
        with contextlib.suppress(ValueError):  # any member may have put it there
            found.append(_parsed(data))
    return found


def branches(known: Sequence[Charter], stored: Sequence[Charter]) -> list[tuple[Charter, ...]]:
    """Return each chain that goes on from a known one, the best first and the known one last.

    A log has one chain, but charters that were stored without a log can be rivals. The best chain has the most charters
    that the trustees have ordered, and then the most that they have signed. So a late signature displaces nothing.
    """
    found = [tuple(known)]
    seen = {one.digest for one in known}
    for chain in found if known else ():
        before = chain[-1]
        signers = {str(key) for key in before.trustee_keys} | {*before.trustees, before.owner}
        for after in stored:
            if after.previous == before.digest and after.digest not in seen and after.follows(before):
                seen.add(after.digest)
                own = tuple(one for one in after.signatures if one[0] in signers)
                found.append((*chain, after if own == after.signatures else replace(after, signatures=own)))
    return sorted(found, key=chain_rank, reverse=True)


def chain_rank(chain: Sequence[Charter]) -> tuple[int, int, int]:
    """Return what `branches` sorts by."""
    agreed = [after for before, after in pairwise(chain) if after.has_quorum_of(before)]
    return sum(bool(one.entry) for one in agreed), len(agreed), len(chain)


def followed(known: Sequence[Charter], stored: Sequence[Charter]) -> tuple[Charter, ...]:
    """Return a chain with all that has followed it: the best of its `branches`."""
    return branches(known, stored)[0]
