"""Signed decisions for the public, as lines of a ledger (`decision_lines.py`).

A segment begins with the whole roster, or continues the one before it. The roster never forgets a machine, so the
larger it is, the more segments continue: its copies stay a small part of the records, and no reader goes far back.

A changed mix names the lab's folders or buckets. So its line has `withheld` in place of the roster's field `changes`:
that field's digest and size, from which the roster's digest follows, so that all signatures still fit.
"""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Iterator
from dataclasses import replace

from blake3 import blake3

from actors.steps.consensus.decision import NO_ROSTER, Decision
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.consensus.roster import Roster
from orchestrator.ledger.decision_lines import LineReader, LineWriter
from orchestrator.telemetry.records.genesis import Genesis, LedgerError, settings_hash
from sharding.plan.steering import MIX

SEGMENT_BYTES = 2 << 20
"""The last segment is uploaded again whenever it has grown, until it has this size."""
ROSTER_BYTES = SEGMENT_BYTES // 8
"""A roster is repeated one segment later for each this many bytes that it has."""
MAX_CACHED = 8
"""The number of segments whose last roster a reader keeps."""
CHANGES = "changes"


def start_id(genesis: Genesis) -> str:
    """Return what tells the starts of one run apart."""
    return settings_hash({"founders": genesis.signature, "settings": genesis.config_hash})[:12]


def genesis_name(start: str) -> str:
    """Return the file with a start's genesis."""
    return f"records/{start}.json"


def segment_name(start: str, number: int) -> str:
    """Return the file of a start's segment. They count from 0."""
    return f"records/{start}-{number:05d}.jsonl"


class SegmentWriter:
    """Appends to a segment in memory. Its next line builds on the decision `last`, or else has the whole roster."""

    def __init__(self, data: bytes = b"", last: Decision | None = None) -> None:
        self.data = bytearray(data)
        self.last = last
        """The newest decision as readers get it, without what is withheld."""
        self._lines = LineWriter(last)

    def add(self, proven: ProvenDecision) -> None:
        """Append a decision."""
        decision = proven.decision
        withheld = {}
        if any(MIX in one.values for one in decision.changes):
            data = _field(decision.roster, CHANGES)
            withheld = {"withheld": [blake3(data).hexdigest(), len(data)]}
            proven = replace(proven, decision=replace(decision, changes=()))
        self.data += json.dumps(self._lines.line(proven) | withheld).encode() + b"\n"
        self.last = proven.decision


class SegmentReader:
    """Reads segments in any order, and fastest in their own.

    Args:
        load: returns a segment, given the id of its start and its number.
    """

    def __init__(self, load: Callable[[str, int], bytes]) -> None:
        self._load = load
        self._last_rosters: dict[tuple[str, int], Roster] = {}

    def read(self, start: str, number: int) -> Iterator[ProvenDecision]:
        """Yield the decisions of a segment. Raises LedgerError."""
        first = number
        while first > 0 and (start, first - 1) not in self._last_rosters and _continues(self._load(start, first)):
            first -= 1
        roster = self._last_rosters.get((start, first - 1))
        for current in range(first, number + 1):
            decisions = read_segment(self._load(start, current), roster)
            for proven in decisions:
                roster = proven.decision.roster
                if current == number:
                    yield proven
            if roster is not None:
                self.note_end(start, current, roster)

    def decisions(self, start: str, number: int) -> Iterator[Decision]:
        """Like `read`, without the proofs."""
        return (proven.decision for proven in self.read(start, number))

    def note_end(self, start: str, number: int, roster: Roster) -> None:
        """Take the last roster of a segment. Whoever has added to that segment calls this before beginning the next."""
        self._last_rosters.pop((start, number), None)
        self._last_rosters[start, number] = roster
        if len(self._last_rosters) > MAX_CACHED:
            del self._last_rosters[next(iter(self._last_rosters))]


def _continues(data: bytes) -> bool:
    """Whether the first line lacks a whole roster. Its values are base64 and hex, so only a key can match."""
    return b'"entries"' not in io.BytesIO(data).readline()


def read_segment(data: bytes, before: Roster | None = None) -> Iterator[ProvenDecision]:
    """Yield the decisions of a segment. `before`: the last roster of the one that it continues. Raises LedgerError."""
    rosters: dict[str, int] = {}
    reader = LineReader(io.BytesIO(data), rosters, before)
    offset = 0
    for text in io.BytesIO(data):
        try:
            line = json.loads(text)
            if "roster" in line:
                rosters.setdefault(line["roster"], offset)
            proven = reader.decision(line)
            if "withheld" in line:
                digest, nbytes = line["withheld"]
                _restore_head(proven.decision, bytes.fromhex(digest), int(nbytes))
        except LedgerError:
            raise
        except (ValueError, TypeError, AttributeError, OverflowError, RecursionError) as error:
            raise LedgerError(f"A line of the page's records is damaged: {error}") from None
        offset += len(text)
        yield proven


def _field(roster: Roster, name: str) -> bytes:
    return roster.with_values(NO_ROSTER.values | {name: roster.values[name]}).data()


def _restore_head(decision: Decision, digest: bytes, nbytes: int) -> None:
    """Give a decision without its changes the head that the voters have signed; see `Roster.digest`."""
    roster = decision.roster
    head = decision.head
    if len(digest) != len(roster.digest) or head.thin is None or decision.changes:
        raise ValueError("it withholds something else than changes")
    fields = {name: blake3(data).digest() if (data := _field(roster, name)) else b"" for name in roster.values}
    whole = blake3(b"".join((fields | {CHANGES: digest}).values())).digest()
    decision.remember(head=replace(head, thin=replace(head.thin, roster=whole, roster_bytes=roster.nbytes + nbytes)))
