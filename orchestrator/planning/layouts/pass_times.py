"""How long each of a run's participants takes for a microbatch of a stage."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

import numpy as np

from orchestrator.planning.layouts.placement import Floats
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.machines.participant import Card, PlannedParticipant
from sharding.plan.partition import StageSpec

LARGE_MICROBATCH = 8192
"""With this many tokens, little of a card's time goes into what each microbatch costs whatever its size."""


class PassTimes:
    """`StageCosts.microbatch_s` for all participants at once. A crowd has few kinds of cards."""

    def __init__(self, costs: StageCosts, participants: Sequence[PlannedParticipant]) -> None:
        self._costs = costs
        self._participants = participants
        self._flops = np.array([machine.flops for machine in participants])
        self._by_card: defaultdict[tuple[Card, float], list[int]] = defaultdict(list)
        for number, machine in enumerate(participants):
            if machine.card is not None and costs.is_counted:
                self._by_card[machine.card, machine.memory].append(number)
        self._known: dict[tuple[int, ...], Floats] = {}

    @property
    def has_cards(self) -> bool:
        """Whether any participant is priced by its card's data sheet."""
        return bool(self._by_card)

    def microbatch_s(self, stage: StageSpec, sequences: int, in_flight: int = 0) -> Floats:
        """Return the seconds of each participant. The arguments are those of `StageCosts.microbatch_s`."""
        key = (*self._costs.kind(stage), stage.index, sequences, in_flight)
        if key not in self._known:
            cost = self._costs.without_memory(stage)
            seconds = sequences * self._costs.seq_len * cost.flops / self._flops + cost.microbatch_s
            for numbers in self._by_card.values():
                seconds[numbers] = self._costs.microbatch_s(stage, self._participants[numbers[0]], sequences, in_flight)
            self._known[key] = seconds
        return self._known[key]

    def rates(self, stage: StageSpec) -> Floats:
        """Return about the most tokens/s that each participant's device reaches, with any size of microbatches."""
        costs = self._costs
        rates: Floats = self._flops / costs.without_memory(stage).flops
        sequences = -(-LARGE_MICROBATCH // costs.seq_len)
        for (card, memory), numbers in self._by_card.items():
            work = costs.card_work(stage, costs.keeping(stage, memory, sequences=1), sequences)
            rates[numbers] = sequences * costs.seq_len / work.seconds(card)
        return rates
