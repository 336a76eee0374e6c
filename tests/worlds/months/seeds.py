"""Hosted trainings whose features and faults are all drawn from a seed.

    python -m tests.worlds.months.seeds [--seeds N] [--first K] [--jobs J]

After the faults, the training has to finish, its last checkpoint has to open, and its records have to pay everybody.
"""

from __future__ import annotations

import sys
from collections import Counter

from tests.worlds.months.audit import audit
from tests.worlds.months.story import Story, story_of
from tests.worlds.months.world import MonthsWorld
from tests.worlds.seeds import parser, run_seeds


def play(story: Story) -> MonthsWorld:
    """Play a story, check its outcome, and return the closed world. Raises Violation."""
    with MonthsWorld(story) as world:
        world.train()
        audit(world)
    return world


def one(seed: int) -> Counter[str]:
    """Run the world of a seed, and return what has occurred in it. Raises Violation."""
    return Counter(play(story_of(seed)).met)


if __name__ == "__main__":
    sys.exit(run_seeds(one, parser(__doc__, 20).parse_args()))
