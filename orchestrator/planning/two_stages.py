"""Settings with which a model would fit into two stages. They change its training or custody, so the user decides."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import replace

from orchestrator.config.run_config import RunConfig
from orchestrator.planning.fitting import chosen_settings, variants
from orchestrator.planning.machines.participant import PlannedParticipant
from orchestrator.planning.traffic_settings import best_seconds

MUCH_FASTER = 1.25
LARGER_SHARE = 0.55
SHORTEST_ROWS = 256
CUSTODY = (
    "With two stages, any two people from different stages have all that is trained, and nobody may stand in for the "
    "other stage."
)


def two_stage_advice(
    config: RunConfig,
    machines: Sequence[PlannedParticipant],
    given: Collection[str],
    step_s: float,
    steps: float,
    kept: Collection[str],
) -> list[str]:
    """Return a sentence for shorter rows and one for a larger share, if they let two stages be much faster.

    Args:
        config: before the plan has chosen anything but the type.
        machines: all that may take part.
        given: the keys of the settings that the user has set.
        step_s: of the best layout, which has more stages.
        steps: of the run.
        kept: the keys of the settings that the plan does not choose.
    """
    smallest = [one for one, _ in variants(config, machines, given) if one.codec.bits][-1:]
    if not smallest or best_seconds(smallest[0], machines, steps, kept) < math.inf:
        return []
    (two,) = smallest
    settings = " ".join(f"{key}={value}" for key, value in chosen_settings(config, two).items())

    def sentences(changed: RunConfig, change: str, price: str) -> list[str]:
        speed = step_s / best_seconds(changed, machines, steps, kept)
        text = f"Two stages would be {speed:.1f} times as fast with {change} {settings}, but {price}."
        return [text] if speed >= MUCH_FASTER else []

    found: list[str] = []
    train = two.train
    while not found and train.seq_len % 2 == 0 and train.seq_len >= 2 * SHORTEST_ROWS:
        train = replace(train, seq_len=train.seq_len // 2, num_microbatches=2 * train.num_microbatches)
        change = f"train.seq_len={train.seq_len} train.num_microbatches={train.num_microbatches}"
        found += sentences(replace(two, train=train), change, "longer texts would be cut")
    if two.layout.max_model_share < LARGER_SHARE:
        larger = replace(two, layout=replace(two.layout, max_model_share=LARGER_SHARE))
        price = f"a person could then hold {LARGER_SHARE:.0%} of the model"
        found += sentences(larger, f"layout.max_model_share={LARGER_SHARE}", price)
    return [*found, CUSTODY] if found else []
