"""What the signatures cost that prove decisions: processor time in each step, and bytes."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import replace
from statistics import median

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from actors.messaging.registry import build_registry
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.committed_view import CommittedView, Voter
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.messages import Decided
from actors.steps.consensus.proof import DecisionProofs, ProvenDecision
from actors.transport.security.identity import is_signed

STEPS = 50
MICROBATCHES = 64


class Key:
    """Implements `Signatures` with a key that is not on disk."""

    def __init__(self) -> None:
        self._key = Ed25519PrivateKey.generate()
        self.peer_id = self._key.public_key().public_bytes_raw().hex()

    def sign(self, body: bytes) -> bytes:
        """Return a signature."""
        return self._key.sign(body)

    def verify(self, peer_id: str, body: bytes, signature: bytes) -> bool:
        """Return whether that peer signed `body`."""
        return is_signed(peer_id, body, signature)


class SignedSteps:
    """Commits of a run with this many voters, each with the votes of a quorum."""

    def __init__(self, voters: int) -> None:
        self._keys = {key.peer_id: key for key in (Key() for _ in range(voters))}
        members = tuple(sorted(Voter(peer, 1, f"home-{peer[:6]}", 0) for peer in self._keys))
        self._view = CommittedView(1, members)
        self._proofs = {peer: DecisionProofs("bench", key, lambda message: False) for peer, key in self._keys.items()}

    def _commit(self, step: int) -> Decision:
        names = [member.name for member in self._view.members]
        counted = {name: list(range(number, MICROBATCHES, len(names))) for number, name in enumerate(names)}
        record = CommitRecord(
            step, step + 1, 2.5, 0.7, 1.0, 1e-3, 65536, 9.5, None, names[0], counted,
            hashes=dict.fromkeys(names, "0" * 32), throughput=dict.fromkeys(names, 1234.5), boundary_bytes={0: 1 << 30},
            averaging_bytes=1 << 30, control_bytes=1 << 20, sources=names, stages=dict.fromkeys(names, 0), slot=step,
        )  # fmt: skip
        stages: dict[str, tuple[int, ...]] = {member.peer_id: (0,) for member in self._view.members}
        holders = tuple(stages)[:2]
        decision = Decision(step, 1, self._view.members, step + 1, record, {0: "0" * 32}, holders, assignments=stages)
        return replace(decision, receipts=dict.fromkeys(range(len(names)), bytes(64)))

    def _proven(self, step: int) -> ProvenDecision:
        decision = self._commit(step)
        voters = list(self._keys)[: self._view.quorum]
        votes = {peer: self._proofs[peer].sign(self._view, 1, decision) for peer in voters}
        return ProvenDecision(decision, self._proofs[voters[0]].prove(self._view, 1, votes))

    def seconds(self) -> float:
        """Return the processor time for which a voter signs vote and receipt, and checks the proof, in one step."""
        taken = []
        _, mine = next(iter(self._proofs.items()))
        for step in range(STEPS):
            proven = self._proven(step)
            received = replace(proven, decision=self._commit(step))  # its digest is not known yet
            began = time.process_time()
            mine.sign(self._view, 1, received.decision)
            mine.confirm(step, received.decision.work)
            assert mine.proves(self._view, received)
            taken.append(time.process_time() - began)
        return median(taken)

    def message_bytes(self) -> int:
        """Return the size of the message that tells a decision."""
        proven = self._proven(0)
        return len(build_registry().encode(Decided(proven.decision, proven.proof)))


def proof_costs(voters: Iterable[int] = (9, 100)) -> dict[str, float]:
    """Return the time in a step of nine voters, and the size of decisions."""
    figures = {"proof_ms_per_step": 1e3 * SignedSteps(9).seconds()}
    return figures | {f"decision_bytes_{count}_voters": SignedSteps(count).message_bytes() for count in voters}
