"""An open run with real keys and signatures, whose decisions a test makes one by one."""

from __future__ import annotations

import random
from dataclasses import replace
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from actors.steps.consensus.committed_view import Voter
from actors.steps.consensus.committee import founding_text
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.proof import DecisionProofs, ProvenDecision
from actors.transport.security.identity import Identity, Owner, authority_id
from orchestrator.config.loading import load, shared_values
from orchestrator.ledger.ledger_file import LedgerFile
from orchestrator.open_run.public_page.folder import PageFolder
from orchestrator.open_run.public_page.summary import Summary
from orchestrator.open_run.public_page.writer import PageWriter
from orchestrator.telemetry.records.genesis import Genesis
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.audit.verification.signed_run import Signing

ADA = "a" * 16
BEN = "b" * 16
SETTINGS = ["model.vocab_size=256", "layout.stages=2", "layout.max_model_share=1", "layout.reserved_stages=[-1]"]


class OpenRun:
    """In each step of 400 tokens, Ada's two machines compute half of stage 0, and Ben and a founder a quarter each."""

    def __init__(self, folder: Path, ada: str = ADA, ben_name: str = "Ben") -> None:
        self.report = folder / "report"
        self.page = folder / "page"
        self.owner = Owner.create(folder / "owner")
        self.owner_key = authority_id(self.owner.ca_pem)
        self.config = replace(load(None, SETTINGS), run_id="open")
        self._machines = {"door_Ada-0-0001": ada, "door_Ada-0-0002": ada, f"door_{ben_name}-0-0001": BEN}
        self._ledger: LedgerFile | None = None
        self.start()

    def start(self, timeline: int = 0, resumed: tuple[int, int] | None = None, **checkpoint: str) -> None:
        """Begin the run, or resume it from a timeline and a commit. All machines get new keys."""
        self.close()
        stages = {"first": 0, **dict.fromkeys(self._machines, 0), "last": 1}
        keys = {name: Identity(self.report, Ed25519PrivateKey.generate()) for name in stages}
        self.peers = {name: key.peer_id for name, key in keys.items()}
        members = {name: Voter(self.peers[name], 0, name, stage) for name, stage in stages.items()}
        founders = (members["first"], members["last"])
        settings = shared_values(self.config)
        settings["checkpoint"]["first_timeline"] = timeline
        settings["checkpoint"] |= checkpoint
        settings["checkpoint"]["resume_timeline"], settings["checkpoint"]["resume_commit"] = resumed or (None, None)
        signature = self.owner.sign(founding_text("open", founders)).hex()
        self.genesis = Genesis("open", founders, self.owner.ca_pem.decode(), signature, settings)
        self._proofs = {
            key.peer_id: DecisionProofs("open", Signing(key), lambda message: False, self.genesis.config_hash)
            for key in (keys["first"], keys["last"])
        }
        self._ledger = LedgerFile(self.report)
        self._ledger.begin(self.genesis)
        self._view = self.genesis.view
        tickets = {f"{account}/{name}": self.peers[name] for name, account in self._machines.items()}
        step = resumed[1] if resumed else 0
        committee = tuple(sorted(self._proofs))
        everybody = tuple(sorted(members.values()))
        self.newest = Decision(0, 1, everybody, step, tickets=tickets, reserved=(1,), committee=committee)
        self.decide()

    def decide(self, **changes) -> None:
        self.newest = replace(self.newest, **{"slot": self.newest.slot + 1, "record": None, **changes})
        votes = {peer: proofs.sign(self._view, 0, self.newest) for peer, proofs in self._proofs.items()}
        self._ledger.add(ProvenDecision(self.newest, self._proofs[self.peers["first"]].prove(self._view, 0, votes)))
        self._view = self.newest.view

    def admit(self, count: int, **changes) -> None:
        """Add machines to the roster that never compute, each of an account of its own."""
        rng = random.Random(self.newest.slot)
        new = {f"{rng.randbytes(8).hex()}/{rng.randbytes(16).hex()}": rng.randbytes(32).hex() for _ in range(count)}
        self.decide(tickets=self.newest.tickets | new, **changes)

    def train(self, steps: int) -> None:
        counted = {name: [index] for index, name in enumerate(["first", *self._machines])} | {"last": [0, 1, 2, 3]}
        stages = {member.name: member.stage for member in self.newest.members}
        for step in range(self.newest.step, self.newest.step + steps):
            values = {"tokens": 400, "loss": 9 - step / 1000, "validation_loss": None if step % 4 else 8.0}
            self.decide(step=step + 1, record=commit_record(step, counted=counted, stages=stages, **values))

    def roll_back(self, commit: int, **changes) -> None:
        self.decide(step=commit, rollbacks=(*self.newest.rollbacks, (self.newest.step, commit)), **changes)

    def close(self) -> None:
        if self._ledger is not None:
            self._ledger.close()

    def writer(self, folder: PageFolder | None = None) -> PageWriter:
        return PageWriter(folder or PageFolder(str(self.page)), self.report, "open", self.owner)

    @property
    def now(self) -> Summary:
        return Summary("open", self.owner_key, 1.8e9, "training", 1_500_000, 100)

    def publish(self) -> None:
        """Write the page as a driver does that has just started."""
        self.writer().publish(self.now)
