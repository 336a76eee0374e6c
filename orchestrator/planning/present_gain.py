"""Whether an open run beats its lab alone right now, from what its members have measured."""

from __future__ import annotations

from collections import Counter

from actors.interface.status import MeshStatus
from actors.steps.open_run.trust.roles import HOLDER
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.worth.reached_loss import token_factor
from sharding.plan.partition import partition, whole_stage


def present_gain(config: RunConfig, status: MeshStatus) -> float | None:
    """Return the speed of the last round over that of the founders' cards in a closed run, at equal loss.

    The cards are taken to be busy all the time with the same model. None for a closed run, and before the first round.
    """
    record = status.latest
    if not config.layout.reserved_stages or record is None or not (record.tokens and record.seconds):
        return None
    costs = StageCosts(config)
    stages = partition(costs.model, config.layout.stages, config.layout.layers_per_stage)
    homes = {machine.name for machine in status.contributors}
    computing = [one for one in status.participants if one.state == "active" and one.role != HOLDER]
    cards = [one for one in computing if one.name not in homes]
    flops = sum(one.tokens_per_s * costs.without_memory(stages[one.stage]).flops for one in cards)
    if not flops:
        return None
    alone = flops / costs.without_memory(whole_stage(costs.model)).flops
    replicas = max(Counter(one.stage for one in computing).values())
    return record.tokens / record.seconds / token_factor(config, len(stages), replicas) / alone


def gain_sentence(gain: float) -> str:
    """Say it to the lab."""
    verdict = "beats" if gain > 1 else "does not beat"
    return f"The run {verdict} the lab alone now: it learns about {gain:.2f} times as fast, by the plan's model."
