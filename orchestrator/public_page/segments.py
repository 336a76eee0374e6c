"""Signed decisions for the public, as lines of a ledger (`decision_lines.py`). Each segment can be read alone.

A changed mix names the lab's folders or buckets. So its line has `withheld` in place of the roster's field `changes`:
that field's digest and size, from which the roster's digest follows, so that all signatures still fit.
"""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from dataclasses import replace

from blake3 import blake3

from actors.steps.consensus.decision import NO_ROSTER, Decision
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.consensus.roster import Roster
from orchestrator.ledger.decision_lines import LineReader, LineWriter
from orchestrator.ledger.genesis import Genesis, LedgerError, settings_hash
from sharding.plan.steering import MIX

SEGMENT_BYTES = 2 << 20
"""The last segment is uploaded again whenever it has grown, until it has this size."""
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
    """Appends to a segment in memory."""

    def __init__(self, data: bytes = b"") -> None:
        self.data = bytearray(data)
        self._lines = LineWriter()

    def add(self, proven: ProvenDecision) -> None:
        """Append a decision."""
        decision = proven.decision
        withheld = {}
        if any(MIX in one.values for one in decision.changes):
            data = _field(decision.roster, CHANGES)
            withheld = {"withheld": [blake3(data).hexdigest(), len(data)]}
            proven = replace(proven, decision=replace(decision, changes=()))
        self.data += json.dumps(self._lines.line(proven) | withheld).encode() + b"\n"


def read_segment(data: bytes) -> Iterator[ProvenDecision]:
    """Yield the decisions of a segment. Raises LedgerError."""
    rosters: dict[str, int] = {}
    reader = LineReader(io.BytesIO(data), rosters)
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
