"""A driver that attaches fetches the decisions that participants on other nodes have written while it was away."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from actors.steps.consensus.proof import ProvenDecision
from orchestrator.config.run_config import RunConfig
from orchestrator.ledger.ledger_file import Ledger, LedgerFile
from orchestrator.ledger.proofs.proven_run import DecisionChain, proofs_of
from orchestrator.run.features.feature import Feature
from orchestrator.run.participants.calls import answers_in_time
from orchestrator.telemetry.records.genesis import Genesis, LedgerError

log = logging.getLogger("tessera.telemetry")
ANSWER_S = 60.0


def _missed_decisions(
    folder: Path, ask: Callable[[int], Iterable[Sequence[ProvenDecision]]]
) -> Iterator[ProvenDecision]:
    """Yield the decisions that continue the ledger of a folder, in order. Raises OSError and LedgerError.

    `ask` returns what each participant has after a slot. Signatures are checked, since a node may still have
    decisions of an earlier start.
    """
    ledger = Ledger(folder)
    file = LedgerFile(folder, resume=True)
    newest = max((last for _, last in file.slots().ranges()), default=0)
    file.close()
    views = [proven.decision.view for proven in ledger.select(lambda slot: slot == newest)]
    chain = DecisionChain(proofs_of(ledger.genesis), views[0] if views else ledger.genesis.view)
    chain.slot = newest
    asked = -1
    while chain.slot > asked:
        asked = chain.slot
        offered = (proven for answer in ask(asked) for proven in answer)
        for proven in sorted(offered, key=lambda proven: proven.decision.slot):
            if proven.decision.slot == chain.slot + 1 and not chain.follow(proven):
                yield proven


class CatchingUp(Feature):
    """Completes the report before the first poll, which brings only what participants still have in memory."""

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Add the missed decisions to the ledger, and their steps to the report."""
        context = self.context
        slots = []

        def ask(slot: int) -> list[Sequence[ProvenDecision]]:
            return answers_in_time([actor.written_decisions.remote(slot) for actor in context.actors()], ANSWER_S)

        try:
            for proven in _missed_decisions(context.folder, ask):
                context.telemetry.decided(proven)
                slots.append(proven.decision.slot)
        except (OSError, LedgerError) as error:
            log.warning("The records in %s cannot be completed: %s", context.folder, error)
        if slots:
            context.telemetry.recovered(slots)
