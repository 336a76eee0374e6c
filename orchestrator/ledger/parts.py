"""Reads a run whose decisions are in several ledgers: those of several sites, or of several starts of one site."""

from __future__ import annotations

import contextlib
import heapq
from collections.abc import Iterable, Iterator
from itertools import groupby, repeat
from pathlib import Path

from actors.steps.consensus.proof import ProvenDecision
from orchestrator.ledger.ledger_file import NAME, Ledger
from orchestrator.telemetry.records.genesis import LedgerError, RunIdentity


def merged(ledgers: Iterable[Ledger]) -> Iterator[ProvenDecision]:
    """Yield the decisions by slot. Of a slot that several ledgers have, the first one with the details counts."""
    numbered = [zip(repeat(number), ledger) for number, ledger in enumerate(ledgers)]
    for _, same in groupby(heapq.merge(*numbered, key=_slot), key=_slot):
        found = list(same)
        best = max(found, key=lambda one: one[1].decision.has_details)[0]
        yield from (proven for number, proven in found if number == best)


def _slot(numbered: tuple[int, ProvenDecision]) -> int:
    return numbered[1].decision.slot


class LedgerParts:
    """The newest run of a folder, with the parts that earlier starts have left under numbered names.

    Raises LedgerError, also while it is iterated.
    """

    def __init__(self, folder: Path) -> None:
        self._parts = [Ledger(folder)]
        run = RunIdentity.of(self._parts[0].genesis)
        names = [path.name for path in folder.glob(NAME.replace(".", ".*."))]
        for name in sorted(names, key=lambda name: (len(name), name), reverse=True):
            with contextlib.suppress(LedgerError, OSError):  # a start that has failed leaves an empty file
                part = Ledger(folder, name)
                if RunIdentity.of(part.genesis) == run:
                    if self._contradicts(part):
                        break
                    self._parts.append(part)
        self.genesis = max((part.genesis for part in self._parts), key=lambda one: one.is_known)

    def _contradicts(self, part: Ledger) -> bool:
        """Whether the same people have begun again from nothing since that part was written."""
        if (first := next(iter(part), None)) is None:
            return False
        slot = first.decision.slot
        same = (one for later in self._parts for one in later.select(lambda other: other == slot))
        return any(one.decision.digest != first.decision.digest for one in same)

    def __iter__(self) -> Iterator[ProvenDecision]:
        return merged(self._parts)
