"""Builds the parts of the step protocol that check work, once for each participant of a run that has checks.

The package's docstring says how they work together.
"""

from __future__ import annotations

from collections.abc import Mapping

from actors.steps.checks.convictions import Convictions
from actors.steps.checks.disputes import Disputes
from actors.steps.checks.part_accusations import PartAccusations
from actors.steps.checks.part_sizes import CheckedPartRules
from actors.steps.checks.records import Records
from actors.steps.checks.twin import Twin
from actors.steps.checks.witness import Witness
from actors.steps.consensus.evidence import Evidence
from actors.steps.consensus.pardon import Pardon
from actors.steps.extension import CoreParts
from actors.steps.shared.part import Part
from actors.steps.shared.policies import CheckFindings
from actors.steps.shared.step_state import StepContext


def checking_parts(context: StepContext, core: CoreParts) -> tuple[Part, ...]:
    """Build and return the parts, and attach them to the stage's passes and averages."""
    records = Records(context)
    convictions = Convictions(context, core.leader, core.election)
    disputes = Disputes(context)
    accusations = PartAccusations(context, convictions, disputes)
    witness = Witness(context, records, convictions, disputes, accusations, core.worker.kinds)
    context.checks = _Findings(convictions, disputes)
    core.worker.watch = witness
    core.averaging.use_in_exact_rounds(CheckedPartRules(context, core.averaging, accusations.sizes))
    return records, convictions, disputes, accusations, witness, Twin(context, lambda: core.worker.inner_steps)


class _Findings(CheckFindings):
    """Shows the core the pending evidence, the disputes and the pending pardon, as `context.checks`."""

    def __init__(self, convictions: Convictions, disputes: Disputes) -> None:
        self._convictions = convictions
        self._disputes = disputes

    @property
    def evidence(self) -> Mapping[str, Evidence]:
        return self._convictions.evidence

    @property
    def disputes(self) -> Mapping[str, tuple[int, tuple[str, ...]]]:
        return self._disputes.told

    @property
    def pardon(self) -> Pardon | None:
        return self._convictions.pardon
