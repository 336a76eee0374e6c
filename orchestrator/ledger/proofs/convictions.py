"""The convictions of a run, with their evidence checked again."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from actors.steps.consensus.decision import Decision
from actors.steps.consensus.proof import DecisionProofs
from actors.steps.consensus.timeline import step_of
from actors.steps.shared.verdict import convictions_error, grounds
from orchestrator.ledger.migrations.local_evidence import were_comparable


@dataclass(frozen=True)
class Conviction:
    """A key that a decision has removed for wrong work."""

    name: str
    peer_id: str
    step: int
    """From this step on, none of its work is in the model."""
    grounds: str
    forfeits_from: int | None = None
    """The first step of the round that was proven wrong. It earns nothing from there on; None after a pardon."""


class Convictions:
    """Follows the proven decisions of a run.

    Args:
        proofs: of the run.
    """

    def __init__(self, proofs: DecisionProofs) -> None:
        self._proofs = proofs
        self._before: Decision | None = None
        self.found: list[Conviction] = []

    def follow(self, decision: Decision) -> str:
        """Take the next decision; return why it convicts wrongly, empty if it does not."""
        before = self._before
        self._before = decision
        known = before.convicted if before is not None else ()
        if decision.convicted == known:
            return ""
        is_next = before is not None and before.slot + 1 == decision.slot  # a guest's file has gaps
        if (
            before is not None
            and is_next
            and (wrong := convictions_error(self._proofs, before, decision, were_comparable))
        ):
            return f"decision {decision.slot} is signed, but {wrong}"
        standing = set(decision.convicted)
        self.found = [one if one.peer_id in standing else replace(one, forfeits_from=None) for one in self.found]
        for peer in decision.newly_convicted(before) if before is not None else decision.convicted:
            member = before.view.member(peer) if before is not None else None
            why = grounds(decision.evidence[0]) if is_next else "this site has not seen the evidence"
            name = member.name if member else peer[:12]
            self.found.append(Conviction(name, peer, decision.step, why, first_forfeited(decision, peer)))
        return ""


def first_forfeited(decision: Decision, peer: str) -> int:
    """Return the step from which a peer that this decision convicts earns nothing."""
    # A commit waits only so long for open checks, so the evidence can be about a round that is committed.
    return min([decision.step, *(step_of(one.step_id) for one in decision.evidence if one.peer == peer)])


def unproven(report: Mapping[str, Any], convictions: Iterable[Conviction]) -> Iterator[str]:
    """Yield a sentence for each conviction that only the report has."""
    keys = {one.peer_id for one in convictions}
    for one in report.get("convicted", ()):
        if one["peer_id"] not in keys:
            yield f"The report says that {one['name']} was convicted, and no decision does."
