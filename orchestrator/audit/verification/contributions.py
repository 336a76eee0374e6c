"""Who has computed how much of a run, by the receipts in its decisions."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.consensus.decision import Decision
from actors.steps.migrations.whole_decisions import may_have_own_receipts
from orchestrator.ledger.proofs.proven_run import ProvenRun
from orchestrator.telemetry.records.genesis import Genesis
from sharding.config import ModelConfig
from sharding.plan.partition import partition, stage_parameters


@dataclass
class Contribution:
    """The work of one key that is part of the model."""

    name: str
    peer_id: str
    stages: set[int] = field(default_factory=set)
    microbatches: int = 0
    work: int = 0
    """Sum over its microbatches: tokens x parameters of the stage."""
    confirmed: int = 0
    """Part of `work` that another participant has signed for."""
    tokens: dict[int, int] = field(default_factory=dict)
    """Stage -> tokens of its microbatches."""


def parameters_of(genesis: Genesis) -> list[int]:
    """Return the parameters of each stage of a run."""
    model = ModelConfig(**genesis.all_settings["model"])
    layout = genesis.settings["layout"]
    return [stage_parameters(model, stage) for stage in partition(model, layout["stages"], layout["layers_per_stage"])]


def microbatch_tokens(tokens: int, work: Mapping[str, tuple[int, ...]]) -> int:
    """Return the tokens of one microbatch, from the tokens and the work of a decision."""
    return tokens // max(1, len({index for indices in work.values() for index in indices}))


def credited_tokens(record: CommitRecord, work: Mapping[str, tuple[int, ...]]) -> int:
    """Return the tokens that each counted microbatch earns, also in a round that has dropped some."""
    local = record.local_steps
    if local is None or not local.flows:
        return microbatch_tokens(record.tokens, work)
    return (record.tokens + record.dropped_tokens) // (len(local.losses) * local.microbatches)


def contributions(
    run: ProvenRun, parameters: Sequence[int], before: int | None = None, *, earned: bool = False
) -> list[Contribution]:
    """Return what each key has contributed, the largest first.

    A microbatch is confirmed by a participant that has worked on it in a stage beside, as it has received the results.
    In a run of one stage, it is confirmed if all other replicas have signed for theirs. In a flowing round, the last
    stage signs whole routes, so it also confirms a member whose neighbours were lost.

    Args:
        run: its decisions.
        parameters: of each stage.
        before: count only the steps that lead to this commit.
        earned: leave out what convicted members have forfeited.
    """
    forfeits = {one.peer_id: one.forfeits_from for one in run.convictions if earned and one.forfeits_from is not None}
    found: dict[str, Contribution] = {}
    for decision in run.commits.values():
        record = decision.record
        work = decision.work
        if record is None or not work or not record.tokens or (before is not None and record.commit > before):
            continue
        names = {member.peer_id: member.name for member in decision.members}
        stages = {peer: record.stages[names[peer]] for peer in work}
        tokens = credited_tokens(record, work)
        confirmed = _confirmed(run, decision, work, stages)
        for peer, indices in work.items():
            if peer in forfeits and record.commit > forfeits[peer]:
                continue
            one = found.setdefault(peer, Contribution(names[peer], peer))
            stage = stages[peer]
            one.stages.add(stage)
            one.microbatches += len(indices)
            one.tokens[stage] = one.tokens.get(stage, 0) + len(indices) * tokens
            one.work += len(indices) * tokens * parameters[stage]
            one.confirmed += len(confirmed[peer]) * tokens * parameters[stage]
    return sorted(found.values(), key=lambda one: (-one.work, one.name))


def _confirmed(
    run: ProvenRun, decision: Decision, work: Mapping[str, tuple[int, ...]], stages: Mapping[str, int]
) -> dict[str, set[int]]:
    """Return for each participant the microbatches for which another one has signed."""
    members = decision.members
    slot = decision.slot
    receipts = {members[number].peer_id: one for number, one in decision.receipts.items() if 0 <= number < len(members)}
    flows = decision.record is not None and decision.record.flows
    signers = (
        run.proofs.signers(slot, work, stages, receipts, flows=flows) if may_have_own_receipts(decision) else set()
    )
    others = [peer for peer in work if peer in receipts and peer not in signers]
    # A stored receipt may cover the work of all members, instead of what its signer has seen.
    of_all = {peer for peer in others if run.proofs.is_receipt(slot, work, peer, receipts[peer])}
    signers |= of_all
    if len(set(stages.values())) == 1:
        silent = work.keys() - signers
        is_sure = {peer: len(work) > 1 and (silent <= {peer} or bool(of_all - {peer})) for peer in work}
        return {peer: set(indices) if is_sure[peer] else set() for peer, indices in work.items()}
    signed: defaultdict[int, set[int]] = defaultdict(set)
    for peer in signers:
        signed[stages[peer]].update(work[peer])
    last = max(stages.values())
    witnessed = {stage: signed[stage - 1] | signed[stage + 1] for stage in range(last + 1)}
    if flows:
        for stage in range(last):
            witnessed[stage] |= signed[last]
    return {peer: witnessed[stages[peer]].intersection(indices) for peer, indices in work.items()}
