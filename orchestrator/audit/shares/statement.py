"""The result of `tessera shares`, for a terminal, as CSV and as JSON.

Finds doubts about contributors that no decision has settled. Nobody signs them, so they change no share.
"""

from __future__ import annotations

import contextlib
import csv
import io
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal

from rich.console import Console
from rich.table import Table
from rich.text import Text

from actors.run_events.checks import WorkDisputed
from actors.run_events.membership import InvitationRevoked
from orchestrator.artifacts.export.places import REPORT
from orchestrator.audit.shares.division import Share, divided, percent_text
from orchestrator.audit.shares.lineage import CountedRun, Lineage, ranges_text
from orchestrator.audit.shares.period import Counted
from orchestrator.audit.verification.served_tokens import KeyUsage, merged_usage
from orchestrator.audit.verification.tables import MAX_SHOWN, keys_text, usage_table
from orchestrator.config.shares import SharesConfig
from orchestrator.environment.output.files import Journal, placed_lines
from orchestrator.environment.output.plain_names import spreadsheet_text, visible
from orchestrator.ledger.ledger_file import NAME

ONE = Decimal("1.000000000")
"""The shares of a CSV file are rounded so that their digits add up to this."""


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


@dataclass(frozen=True)
class Statement:
    """Who gets what, and why."""

    lineage: Lineage
    rule: SharesConfig
    shares: Sequence[Share]
    amount: Decimal | None
    notes: Sequence[str]
    disputes: Sequence[Dispute] = ()
    counted: Counted = field(default_factory=Counted)
    """The next period begins after this."""

    def _parts(self, whole: Decimal | None) -> Sequence[str | None]:
        if whole is None:
            return [None] * len(self.shares)
        return [f"{part:f}" for part in divided(whole, [one.share for one in self.shares])]

    def _keys(self) -> list[KeyUsage]:
        return merged_usage(usage for run in self.lineage.runs for usage in run.served.keys)

    def remarks(self) -> list[str]:
        """Return what a reader must know beside the table."""
        wrong = [text for text in self.lineage.problems if text not in self.lineage.missing]
        lines = [*self.notes, *(f"Missing: {text}" for text in self.lineage.missing)]
        lines += [f"Disputed: {one.sentence}" for one in self.disputes]
        lines += [f"Wrong: {text}" for text in wrong[:MAX_SHOWN]]
        lines += [f"{len(wrong) - MAX_SHOWN} more records are wrong."] if len(wrong) > MAX_SHOWN else []
        return [visible(line) for line in lines]

    def to_json(self) -> dict[str, Any]:
        """Return JSON types. Amounts are texts, because a float would round them."""
        runs = [
            {"run_id": one.stored.genesis.run_id, "steps": one.steps, "serving_records": one.served.records}
            for one in self.lineage.runs
        ]
        contributors = [
            {"name": one.name, "peer_ids": sorted(one.peer_ids), "runs": sorted(one.runs)}
            | {"trained_tokens": one.trained_tokens, "served_tokens": one.served_tokens}
            | {"training_share": float(one.training), "serving_share": float(one.serving)}
            | {"data_share": float(one.data), "credit": one.credit}
            | {"share": float(one.share), "payout": payout}
            for one, payout in zip(self.shares, self._parts(self.amount), strict=True)
        ]
        return {
            "rule": asdict(self.rule),
            "amount": None if self.amount is None else f"{self.amount:f}",
            "runs": runs,
            "contributors": contributors,
            "api_keys": [asdict(usage) for usage in self._keys()],
            "notes": list(self.notes),
            "missing": self.lineage.missing,
            "problems": self.lineage.problems,
            "disputes": [asdict(one) for one in self.disputes],
            "counted": self.counted.to_json(),
        }

    def to_csv(self) -> str:
        """Return a header, and a line for each contributor."""
        text = io.StringIO()
        last = -1 if self.amount is None else None
        writer = csv.writer(text, lineterminator="\n")
        header = ["name", "peer_ids", "runs", "trained_tokens", "served_tokens", "share", "payout"][:last]
        writer.writerow([*header, "credit"])
        for one, share, payout in zip(self.shares, self._parts(ONE), self._parts(self.amount), strict=True):
            names = map(spreadsheet_text, (one.name, " ".join(sorted(one.peer_ids)), " ".join(sorted(one.runs))))
            cells = [*names, one.trained_tokens, one.served_tokens, share, payout][:last]
            writer.writerow([*cells, one.credit])
        return text.getvalue()

    def show(self, console: Console) -> None:
        """Print it for people."""

        def say(text: str) -> None:
            console.print(Text(visible(text)))

        for run in self.lineage.runs:
            did = [f"steps {ranges_text(run.steps)}"] if run.steps else []
            requests = sum(usage.requests for usage in run.served.keys)
            did += [f"{requests:,} request{'s' * (requests != 1)}"] if requests or not run.stored.trains else []
            say(f"Run {run.stored.title}: {'; '.join(did) or 'no work'}.")
        rule = self.rule
        weights = f"a trained token counts {rule.training_weight:g} and a served one {rule.serving_weight:g}"
        data = f" Data have the weight {rule.data_weight:g}." * bool(rule.data_weight)
        stages = "in every stage" if rule.stage_cost == "equal" else f"times the stage's part of the {rule.stage_cost}"
        say(f"Rule: {weights}, {stages}.{data}")
        for table in (self._table() if self.shares else None, usage_table(self._keys())):
            if table is not None:
                console.print()
                console.print(table)
        if remarks := self.remarks():
            console.print()
        for line in remarks:
            say(line)

    def _table(self) -> Table:
        last = -1 if self.amount is None else None
        table = Table(box=None, pad_edge=False)
        for name in ("contributor", "key"):
            table.add_column(name, overflow="fold")
        for name in ("trained tokens", "served tokens", "credit", "share", "payout")[:last]:
            table.add_column(name, justify="right", no_wrap=True)
        for one, payout in zip(self.shares, self._parts(self.amount), strict=True):
            key = keys_text(one.peer_ids)
            figures = [
                f"{one.trained_tokens:,}",
                f"{one.served_tokens:,}",
                f"{one.credit:,}",
                percent_text(one.share),
                payout,
            ]
            table.add_row(Text(visible(one.name)), key, *figures[:last])
        paid = [] if self.amount is None else [f"{self.amount:f}"]
        table.add_row("all", "", "", "", "", percent_text(1), *paid, style="bold")
        return table
