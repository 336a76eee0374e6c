"""Puts the parts that check work together."""

from __future__ import annotations

from actors.steps.checks.convictions import Convictions
from actors.steps.checks.disputes import Disputes
from actors.steps.checks.part_accusations import PartAccusations
from actors.steps.checks.records import Records
from actors.steps.checks.twin import Twin
from actors.steps.checks.witness import Witness
from actors.steps.core.part import Part
from actors.steps.core.step_state import StepContext
from actors.steps.leadership.leader import Leader
from actors.steps.leadership.leader_election import LeaderElection
from actors.steps.rounds.replica_round import ReplicaRound
from actors.steps.rounds.stage_worker import StageWorker


def checking_parts(
    context: StepContext, worker: StageWorker, averaging: ReplicaRound, leader: Leader, election: LeaderElection
) -> tuple[Part, ...]:
    """Return the parts, and let them watch passes and averages. A run that checks nothing has none."""
    if not context.setup.consensus.check_share:
        return ()
    records = Records(context)
    convictions = Convictions(context, leader, election)
    disputes = Disputes(context)
    parts = PartAccusations(context, convictions, disputes)
    witness = Witness(context, records, convictions, disputes, parts)
    worker.watch = witness
    averaging.sizes = parts.sizes
    return records, convictions, disputes, parts, witness, Twin(context, lambda: worker.inner_steps)
