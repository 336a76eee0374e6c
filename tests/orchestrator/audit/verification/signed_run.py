"""A finished run of four participants in two stages, with real keys and signatures."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.committee import founding_text
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.proof import DecisionProofs, ProvenDecision
from actors.transport.security.identity import Identity, Owner
from orchestrator.config.loading import as_dict, shared_values
from orchestrator.ledger.ledger_file import LedgerFile
from orchestrator.telemetry.records.genesis import Genesis
from orchestrator.telemetry.report.report import Report
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.config.resolved import load_resolved

COUNTED = {"A": [0, 1, 2], "B": [3], "C": [0, 1], "D": [2, 3]}
"""A and B serve stage 0, C and D stage 1."""
STEPS = 3
Change = Callable[[Decision], Decision]


def _same(decision: Decision) -> Decision:
    return decision


@dataclass
class SignedRun:
    """Writes what a driver would: the ledger and the report.

    Args:
        folder: to write to; keys are below it.
        lie: changes a decision before the participants sign it.
        silent: names of participants that sign no receipts.
        plan: makes other decisions than those of three steps, given the members.
    """

    folder: Path
    lie: Change = _same
    silent: tuple[str, ...] = ()
    plan: Callable[[tuple[Voter, ...]], Iterable[Decision]] | None = None
    keys: dict[str, Identity] = field(default_factory=dict)
    run_id: str = "run"
    settings: Sequence[str] = ()

    def write(self) -> Path:
        """Return the folder of the report."""
        self.keys = {name: Identity.load_or_create(self.folder / name) for name in "ABCD"}
        self.owner = Owner.create(self.folder / "owner")
        usual = ["train.num_microbatches=4", "model.vocab_size=256", "layout.stages=2", "layout.max_model_share=1"]
        self.config = replace(load_resolved(None, [*usual, *self.settings]), run_id=self.run_id)
        first = tuple(Voter(key.peer_id, 0, name, "ABCD".index(name) // 2) for name, key in self.keys.items())
        signature = self.owner.sign(founding_text(self.run_id, first)).hex()
        self.genesis = Genesis(self.run_id, first, self.owner.ca_pem.decode(), signature, shared_values(self.config))
        proofs = {
            key.peer_id: DecisionProofs(self.run_id, Signing(key), lambda message: False, self.genesis.config_hash)
            for key in self.keys.values()
        }
        ledger, report = LedgerFile(self.folder / "report"), Report(self.run_id, config=as_dict(self.config))
        ledger.begin(self.genesis)
        view = self.genesis.view
        for decision in self._decisions(proofs):
            votes = {member.peer_id: proofs[member.peer_id].sign(view, 0, decision) for member in view.members}
            ledger.add(ProvenDecision(decision, proofs[view.members[0].peer_id].prove(view, 0, votes)))
            view = decision.view
            if decision.record is not None:
                report.add_commit(decision.record)
        ledger.close()
        report.finish("finished")
        report.write(self.folder / "report")
        return self.folder / "report"

    def _decisions(self, proofs: dict[str, DecisionProofs]) -> list[Decision]:
        members = tuple(replace(member, generation=1) for member in self.genesis.view.members)
        made = [Decision(1, 1, members, 0)]
        if self.plan is not None:
            return [*made, *self.plan(members)]
        for step in range(STEPS):
            names = {member.name: member.stage for member in members}
            record = commit_record(step, counted=COUNTED, stages=names, slot=step + 2, tokens=400, view=1)
            decision = self.lie(Decision(step + 2, 1, members, step + 1, record))
            receipts = {
                number: proofs[member.peer_id].confirm(step + 2, Decision(0, 1, members, 0, record).work)
                for number, member in enumerate(members)
                if member.name not in self.silent
            }
            made.append(replace(decision, receipts=receipts))
        closing = commit_record(STEPS, commit=STEPS, loss=None, tokens=0, validation_loss=0.5, slot=STEPS + 2)
        return [*made, Decision(STEPS + 2, 1, members, STEPS, closing, finished=True)]


class Signing:
    """Signs with a participant's key."""

    def __init__(self, key: Identity) -> None:
        self._key = key

    def sign(self, body: bytes) -> bytes:
        return self._key.sign(body)

    def verify(self, peer_id: str, body: bytes, signature: bytes) -> bool:
        raise NotImplementedError


def edit(path: Path, change: Callable[[dict[str, Any]], object]) -> None:
    """Change a report, as somebody with an editor can."""
    report = json.loads(path.read_text())
    change(report)
    path.write_text(json.dumps(report))


def credit(decision: Decision) -> Decision:
    """A says that it has done the work of B."""
    record = decision.record
    assert isinstance(record, CommitRecord)
    return replace(decision, record=replace(record, counted={**COUNTED, "A": [0, 1, 2, 3], "B": []}))
