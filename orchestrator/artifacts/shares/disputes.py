"""Finds doubts about contributors that no decision has settled. Nobody signs them, so they change no share."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from actors.run_events.checks import WorkDisputed
from actors.run_events.membership import InvitationRevoked
from orchestrator.artifacts.export.places import REPORT
from orchestrator.artifacts.shares.lineage import CountedRun
from orchestrator.environment.output.files import Journal, placed_lines
from orchestrator.telemetry.ledger.ledger_file import NAME


@dataclass(frozen=True)
class Dispute:
    """A reason to look at a contributor's work before paying for it."""

    run_id: str
    name: str
    kind: Literal["disputed", "revoked"]
    step: int | None = None
    """The first step in which the results differed, counted from 1."""
    others: tuple[str, ...] = ()

    @property
    def sentence(self) -> str:
        """What has happened, and that it is not deducted."""
        if self.kind == "revoked":
            return f"The owner of run {self.run_id} has revoked {self.name}, whose work until then counts in full."
        return (
            f"In run {self.run_id}, the results of {self.name} differed from those of {', '.join(self.others)} in step "
            f"{self.step}, and nobody was convicted. Their work counts in full."
        )


def disputes_of(run: CountedRun) -> list[Dispute]:
    """Return the disputes and revocations in the reports and events of a run, except those of convicted members."""
    run_id = run.stored.genesis.run_id
    members = run.members
    found = dict[tuple[str, ...], Dispute]()
    paid = {name for peer, name in members.names.items() if peer not in members.barred}
    for event in (event for ledger in run.stored.ledgers for event in _events(ledger)):
        with contextlib.suppress(LookupError, TypeError, ValueError, OverflowError):  # of another version
            data = event["data"]
            if event["kind"] == InvitationRevoked.kind:
                for name in sorted(one for one in paid if f"{one}_".startswith(f"{data['name']}_")):  # or its delegate
                    found.setdefault((name,), Dispute(run_id, name, "revoked"))
            elif event["kind"] == WorkDisputed.kind and data["name"] in paid and paid.intersection(data["others"]):
                one = Dispute(run_id, data["name"], "disputed", int(data["step"]) + 1, tuple(map(str, data["others"])))
                found.setdefault(tuple(sorted((one.name, *one.others))), one)
    return list(found.values())


def _events(ledger: Path) -> Iterator[Mapping[str, Any]]:
    """People pass on a report without its journal of events, and the report has only the newest events."""
    journal = ledger.with_name(ledger.name.replace(Path(NAME).stem, Path(Journal.EVENTS).stem))
    with contextlib.suppress(OSError):
        yield from (line for _, _, line in placed_lines(journal))
    if ledger.name == NAME:
        with contextlib.suppress(OSError, LookupError, TypeError, ValueError, RecursionError):
            report = json.loads(ledger.with_name(REPORT).read_bytes())
            yield from report["events"]
            yield from ({"kind": WorkDisputed.kind, "data": one} for one in report["disputed"])
