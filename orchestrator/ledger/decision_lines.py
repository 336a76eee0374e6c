"""Decisions as lines of a ledger. A line has a head with its proof and details, and the roster only if that is new.

    {"slot": 7, "head": ...}
    {"slot": 8, "head": ..., "roster": DIGEST, "change": ...}     from the roster of an earlier line
    {"slot": 9, "head": ..., "roster": DIGEST, "entries": ...}    all of it
    {"slot": 7, "decided": ...}                                   formats 2 to 4: a whole decision

Values are msgpack, compressed, in base64.
"""

from __future__ import annotations

import base64
import json
import sys
import zlib
from collections import deque
from collections.abc import Mapping
from dataclasses import replace
from typing import IO, Any

import msgpack

from actors.steps.consensus.decision import NO_ROSTER, Decision
from actors.steps.consensus.details import DetailsReader
from actors.steps.consensus.proof import ProvenDecision
from actors.steps.consensus.roster import MAX_ROSTER_BYTES, UNREADABLE, Roster, RosterChange
from actors.steps.consensus.thin_decisions import thinned
from actors.steps.migrations.whole_decisions import as_stored_whole, marked_whole
from actors.transport.wire.fields import Budget, converter_for
from actors.transport.wire.schema import MAX_HEADER, pack, unpack
from orchestrator.telemetry.records.genesis import LedgerError

_PROVEN = converter_for(ProvenDecision)
_CHANGE = converter_for(RosterChange)


class _RosterMissingError(Exception):
    """No earlier line has the roster that a line builds on."""


class LineWriter:
    """Makes lines, of which each may build on those before it, and the first one on the decision `last`."""

    def __init__(self, last: Decision | None = None) -> None:
        self._last = last
        self._changed = 0
        """Bytes of the changes since a whole roster. They stay fewer than its own, so a reader never goes far back."""

    def line(self, proven: ProvenDecision) -> dict[str, Any]:
        """Return the line of a decision."""
        decision = proven.decision
        if (whole := as_stored_whole(decision)) is not None:
            return {"slot": decision.slot, "decided": _proven(proven, whole)}
        last = self._last
        self._last = decision
        if last is not None:
            decision.follow(last)
        line = {"slot": decision.slot, "head": _proven(proven, thinned(decision, details=True))}
        base = last.roster if last is not None else None
        roster = decision.roster
        if base is not None and base.digest == roster.digest:
            return line
        change = roster.change_from(base) if base is not None else None
        line["roster"] = roster.digest.hex()
        if change is not None and self._changed + change.weight < roster.nbytes:
            self._changed += change.weight
            return line | {"change": _text(msgpack.packb(_CHANGE.pack(change, Budget(sys.maxsize))))}
        self._changed = 0
        return line | {"entries": _text(roster.data())}


class LineReader:
    """Reads lines in any order.

    Args:
        file: the ledger. Its position changes.
        rosters: digest in hex -> offset of the first line that has this roster.
        known: the roster on which the first line builds, if the file continues another one.
    """

    def __init__(self, file: IO[bytes], rosters: Mapping[str, int], known: Roster | None = None) -> None:
        self._file = file
        self._offsets = rosters
        self._recent: deque[Roster] = deque([] if known is None else [known], maxlen=4)

    def decision(self, line: Mapping[str, Any]) -> ProvenDecision:
        """Return the decision of a line. Raises LedgerError.

        Its digest follows from what is in the file, and not from what its head says. So if a record, a receipt or a
        roster was changed or removed, its signatures do not fit.
        """
        try:
            data = _bytes(line["head" if "head" in line else "decided"], MAX_HEADER)
            proven: ProvenDecision = _PROVEN.unpack(unpack(data).get("proven"), Budget())
            head = proven.decision
            if (head.thin is None) == ("head" in line):
                raise ValueError("it has a decision of another format")
            if head.thin is None:
                return replace(proven, decision=marked_whole(head))
            decision = head.with_roster(self._of_line(line) if "roster" in line else self._roster(head.thin.roster))
            if head.thin.details:
                decision = decision.with_details(DetailsReader().read(head.thin.details))
            return replace(proven, decision=decision)
        except _RosterMissingError:
            return replace(proven, decision=head.with_roster(NO_ROSTER))
        except LedgerError:
            raise
        except (*UNREADABLE, zlib.error) as error:
            raise LedgerError(f"The line of decision {line.get('slot')} is damaged: {error}") from None

    def _roster(self, digest: bytes) -> Roster:
        """Go back to a roster that is at hand or whole, and apply the changes since."""
        changes: list[RosterChange] = []
        before = sys.maxsize
        while (roster := next((one for one in self._recent if one.digest == digest), None)) is None:
            offset = self._offsets.get(digest.hex(), before)
            if offset >= before:
                raise _RosterMissingError
            self._file.seek(before := offset)
            line = json.loads(self._file.readline())
            if "change" not in line:
                roster = self._of_line(line)
                break
            changes.append(_change(line))
            digest = changes[-1].base
        for change in reversed(changes):
            roster = roster.changed(change)
        return self._keep(roster)

    def _of_line(self, line: Mapping[str, Any]) -> Roster:
        if "change" not in line:
            return self._keep(NO_ROSTER.read(_bytes(line["entries"], MAX_ROSTER_BYTES)))
        change = _change(line)
        return self._keep(self._roster(change.base).changed(change))

    def _keep(self, roster: Roster) -> Roster:
        if roster not in self._recent:
            self._recent.append(roster)
        return roster


def _change(line: Mapping[str, Any]) -> RosterChange:
    plain = msgpack.unpackb(_bytes(line["change"], MAX_ROSTER_BYTES), strict_map_key=False)
    change: RosterChange = _CHANGE.unpack(plain, Budget(sys.maxsize))
    return change


def _proven(proven: ProvenDecision, decision: Decision) -> str:
    return _text(pack({"proven": _PROVEN.pack(ProvenDecision(decision, proven.proof), Budget())}))


def _text(data: bytes) -> str:
    return base64.b64encode(zlib.compress(data)).decode()


def _bytes(text: str, limit: int) -> bytes:
    return zlib.decompressobj().decompress(base64.b64decode(text), limit)
