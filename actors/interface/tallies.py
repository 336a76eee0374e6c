"""Serving records: running totals of the tokens that a participant has seen others compute, with its signature.

Nobody counts its own work. The neighbours on a route do, and so does the gateway's participant. A total replaces the
earlier ones of its page, so the records grow with keys and participants, and not with requests.

They are in the core because a run's ledger stores them, and has to be verified without the code that serves.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field, replace
from enum import StrEnum

from actors.steps.consensus.digests import digest
from actors.steps.consensus.schema import ADDED

PAGE_ROWS = 256
"""Rows that are signed and sent together."""

MAX_KEPT_ROWS = 1 << 17
"""The most rows of one signer, over all its processes."""
MAX_ACCOUNT = 64
"""Characters of an account id."""
MAX_TEXT = 64


class Witness(StrEnum):
    """The signer's position on the request's route, relative to the participant whose work it counts."""

    GATEWAY = "gateway"
    BEFORE = "before"
    """The signer was in the stage before."""
    AFTER = "after"


@dataclass(frozen=True)
class Row:
    """The work of one participant in one stage, for one API key at one gateway."""

    witness: Witness
    gateway: str
    """Peer id."""
    key: str
    """Name of the API key; empty without one."""
    peer_id: str
    stage: int
    requests: int = 0
    prompt_tokens: int = 0
    new_tokens: int = 0
    repeated_tokens: int = 0
    """The tokens that were computed again, to rebuild a cache that was lost."""
    cached_tokens: int = field(default=0, metadata=ADDED)
    """Further tokens of prompts, which came from a prefix cache."""

    @property
    def tokens(self) -> int:
        """The number of tokens that were computed, which leaves out cached ones."""
        return self.prompt_tokens + self.new_tokens + self.repeated_tokens


@dataclass(frozen=True)
class Tally:
    """One page of a signer's totals."""

    signer: str
    page: str
    """The name of the page, unique among those of all processes of the signer."""
    number: int
    """The number of this version of the page. Only the highest one counts."""
    rows: tuple[Row, ...]
    signature: bytes = b""

    def text(self, run_id: str, config_hash: str) -> bytes:
        """Return what is signed."""
        return f"tessera/served/1\n{run_id}\n{config_hash}\n".encode() + digest(replace(self, signature=b""))

    @property
    def is_plausible(self) -> bool:
        """Whether an honest participant can have made it."""
        return len(self.page) <= MAX_TEXT and 0 < len(self.rows) <= PAGE_ROWS and all(map(self._may_have, self.rows))

    def _may_have(self, row: Row) -> bool:
        """Whether the signer can have witnessed this row, and the row's names and numbers are in range."""
        numbers = (row.stage, row.requests, row.prompt_tokens, row.new_tokens, row.repeated_tokens, row.cached_tokens)
        is_witness = row.gateway == self.signer if row.witness is Witness.GATEWAY else row.peer_id != self.signer
        is_short = len(row.key) <= MAX_ACCOUNT and max(len(row.gateway), len(row.peer_id)) <= MAX_TEXT
        return is_witness and is_short and min(numbers) >= 0


class TallyBook:
    """The newest tally of each page. It checks no signatures."""

    def __init__(self) -> None:
        self._pages: dict[tuple[str, str], tuple[int, Tally]] = {}
        """(signer, page) -> the value of `changes` when the tally was added, and the tally."""
        self._rows: Counter[str] = Counter()
        self.changes = 0
        self.full: set[str] = set()
        """Signers of which a tally was refused, because they have too many rows."""

    def add(self, tally: Tally) -> bool:
        """Keep a tally if it is newer than the page's last one and within the row limit; return whether it was kept."""
        old = self._pages.get((tally.signer, tally.page), (0, None))[1]
        if old is not None and old.number >= tally.number:
            return False
        rows = self._rows[tally.signer] + len(tally.rows) - (len(old.rows) if old else 0)
        if rows > MAX_KEPT_ROWS:
            self.full.add(tally.signer)
            return False
        self.changes += 1
        self._pages[tally.signer, tally.page] = (self.changes, tally)
        self._rows[tally.signer] = rows
        return True

    def since(self, changes: int = 0) -> list[Tally]:
        """Return the tallies that have come since `changes` had this value, by signer and page."""
        return [self._pages[key][1] for key in sorted(self._pages) if self._pages[key][0] > changes]
