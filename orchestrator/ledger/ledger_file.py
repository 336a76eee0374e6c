"""The file `decisions.jsonl` of a run's report: its genesis, and one line for each decision.

A decision is kept as it was sent, because its signatures are about all of it.
"""

from __future__ import annotations

import base64
import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from actors.steps.consensus.proof import ProvenDecision
from actors.transport.wire.errors import WireError
from actors.transport.wire.fields import Budget, converter_for
from actors.transport.wire.schema import MAX_HEADER, pack, unpack
from orchestrator.ledger.genesis import Genesis, LedgerError
from orchestrator.telemetry.format.files import Journal, read_journal

NAME = "decisions.jsonl"
FORMAT = 2
"""Version of the file. Goes up with every change of `Decision`, as signatures are about all of its fields."""
_CONVERTER = converter_for(ProvenDecision)


class LedgerFile:
    """Appends to the ledger in a run's folder. Repeated decisions are left out.

    Args:
        folder: of the report.
        resume: continue the file that is there, instead of renaming it.
    """

    def __init__(self, folder: Path, *, resume: bool = False) -> None:
        lines = read_journal(folder / NAME) if resume else []
        self._slots = {line.get("slot") for line in _newest_run(lines)}
        self._journal = Journal(folder, resume=resume, name=NAME)

    def begin(self, genesis: Genesis) -> None:
        """A run begins, or begins again. Raises OSError; the line is then written later."""
        self._slots.clear()
        self._journal.append({"format": FORMAT, "genesis": genesis.to_dict()})

    def add(self, proven: ProvenDecision) -> None:
        """Add a decision of the run that has begun last. Raises OSError; the line is then written later."""
        slot = proven.decision.slot
        if slot not in self._slots:
            self._slots.add(slot)
            self._journal.append({"slot": slot, "decided": _encoded(proven)})

    def flush(self) -> None:
        """Write lines that could not be written. Raises OSError."""
        self._journal.flush()

    def close(self) -> None:
        """Close the file."""
        self._journal.close()


def read_ledger(folder: Path) -> tuple[Genesis, list[ProvenDecision]]:
    """Return the beginning of the newest run in the ledger, and its decisions by slot. Raises LedgerError."""
    lines = read_journal(folder / NAME)
    if not lines:
        raise LedgerError(f"{folder} has no {NAME}, which has the signatures of the run's participants.")
    begun = _newest_run(lines)
    if "genesis" not in begun[0]:
        raise LedgerError(
            f"{folder / NAME} does not begin with the run's first participants. Only a site that has begun the run "
            "knows them: verify its report."
        )
    if (found := begun[0].get("format")) != FORMAT:
        raise LedgerError(
            f"{folder / NAME} has format {found}, and this Tessera reads format {FORMAT}. Use the version that has "
            "trained the run."
        )
    decisions = [_decoded(line) for line in begun[1:]]
    return Genesis.from_dict(begun[0]["genesis"]), sorted(decisions, key=lambda one: one.decision.slot)


def _newest_run(lines: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the lines from the last genesis on, or all if there is none."""
    return lines[max((number for number, line in enumerate(lines) if "genesis" in line), default=0) :]


def _encoded(proven: ProvenDecision) -> str:
    data = pack({"proven": _CONVERTER.pack(proven, Budget())})
    return base64.b64encode(zlib.compress(data)).decode()


def _decoded(line: Mapping[str, Any]) -> ProvenDecision:
    try:
        data = zlib.decompressobj().decompress(base64.b64decode(line["decided"]), MAX_HEADER)
        proven: ProvenDecision = _CONVERTER.unpack(unpack(data).get("proven"), Budget())
    except (KeyError, TypeError, ValueError, zlib.error, WireError) as error:
        raise LedgerError(f"The line of decision {line.get('slot')} is damaged: {error}") from None
    return proven
