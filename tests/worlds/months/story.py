"""What a seed draws: the settings of a hosted training, and what goes wrong in it."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from itertools import combinations

from actors.interface.spec import ParticipantSpec
from tests.worlds.runtime.club import club_spec

# These replace the shipped numbers, so that a whole training costs seconds.
STEPS = 18
MICROBATCHES = 3
CHECKPOINT_INTERVAL = 6
LEARNED = 2.3
"""Some lessons reach this loss, and others do not."""

CONFIGS = ("club.yaml", "home.yaml", "mixed_homes.yaml")
SMALL_LAYOUTS = ((1, 1), (1, 1, 1), (1, 1, 1), (1, 2), (2, 2))
LARGE_LAYOUTS = ((2, 2), (1, 3), (2, 3))


class Feature(StrEnum):
    """What a training may use. Its checkpoints are always sealed."""

    LOCAL_STEPS = "local steps"
    CHECKS = "checks"
    KEEPERS = "keepers"
    BUCKET = "bucket"
    COMMITTEE = "committee"
    LIARS = "liars=1"
    SERVING = "serving"
    SPEEDS = "unequal speeds"
    PATIENCE = "early stopping"
    PACKING = "packing and trimming"
    PREFERENCE = "preference tuning"
    FROZEN = "frozen weights"
    """Only the first replica of each stage has the pretrained model. The others fetch it, and prove it by its hash."""
    ADMISSION = "admission by trustees"
    PACKED_ROUNDS = "packed rounds"
    """With local steps, messages name a round's microbatches as those of a long round do."""
    LESSON = "lesson"
    """Validations have a loss for each scored set, and these can end the training."""


class Trouble(StrEnum):
    """What may go wrong."""

    SHUTDOWN = "shutdown"
    POWER_CUT = "power cut"
    SLEEP = "sleep"
    STOP = "stop"
    FULL_DISK = "full disk"
    STORE_OUTAGE = "store outage"
    ABSENT_TRUSTEES = "absent trustees"
    WIPED_DISK = "wiped disk"
    PARTITION = "partition"
    LOST_SHARD = "lost shard"
    UPGRADE = "upgrade"
    """Every home stops, and repeats its command."""


APART = (
    Feature.PATIENCE,
    Feature.PACKING,
    Feature.PREFERENCE,
    Feature.FROZEN,
    Feature.ADMISSION,
    Feature.PACKED_ROUNDS,
    Feature.LESSON,
)
"""Each of these is drawn by itself, so that adding one leaves the rest of every seed's story as it is."""
LAST_STEP = "fault at the last step"
NAMES = (*CONFIGS, *Feature, *Trouble, LAST_STEP)
PAIRS = tuple(
    pair
    for pair in combinations(NAMES, 2)
    if not (
        set(pair) <= set(CONFIGS) or pair in ((Feature.KEEPERS, Feature.BUCKET), (Feature.PREFERENCE, Feature.LESSON))
    )
)
"""All that can meet in one world, which has one config, one objective and one kind of store."""


@dataclass(frozen=True)
class Incident:
    """A trouble that begins `delay_s` after the run has reached a step, at the homes with these numbers."""

    trouble: Trouble
    step: int
    homes: tuple[int, ...]
    seconds: float = 60.0
    delay_s: float = 0.0
    apart_s: float = 0.0
    """The time after which it reaches the next home."""


@dataclass(frozen=True)
class Story:
    """One world. Tests write stories by hand, since any change of the protocol changes what a seed meets."""

    seed: int
    layout: tuple[int, ...]
    features: frozenset[Feature] = frozenset({Feature.KEEPERS})
    incidents: tuple[Incident, ...] = ()
    config: str = CONFIGS[0]
    steps: int = STEPS
    checkpoint_interval: int = CHECKPOINT_INTERVAL

    def spec(self, bucket: str) -> ParticipantSpec:
        """Return the shipped settings with the story's features. `bucket` is used if all share a store."""
        spec = club_spec(len(self.layout), self.steps, self.config)
        has = self.features.__contains__
        interval = max(4, spec.averaging.interval) if has(Feature.LOCAL_STEPS) else 1
        store = replace(spec.checkpoint, url=bucket, keepers=0) if has(Feature.BUCKET) else spec.checkpoint
        store = replace(store, admission="trustees" if has(Feature.ADMISSION) else "host")
        train = replace(spec.train, validate_every=3, patience=2) if has(Feature.PATIENCE) else spec.train
        train = replace(train, num_microbatches=MICROBATCHES, validation_microbatches=1)
        if has(Feature.PACKING):
            train = replace(train, seq_len=24, auto_seq_len=True)
        if has(Feature.LESSON):
            train = replace(train, objective="teach", validate_every=3, learned_loss=LEARNED)
            train = replace(train, similar_questions=train.similar_questions and self.seed % 2 == 0)
            train = replace(train, validation_microbatches=train.scored_sets)  # as the launcher rounds it up
        if has(Feature.PREFERENCE):  # four of the story's steps score the pairs
            train = replace(train, objective="dpo", microbatch_size=2, pairs=10, held_out_pairs=1)
        return replace(
            spec,
            layout=replace(spec.layout, replicas=1),  # as the lobby sets it
            optimizer=replace(spec.optimizer, lr=0.01),
            train=replace(train, steps=self.steps - train.scoring_length),
            averaging=replace(spec.averaging, interval=interval, growth=1.0),
            consensus=replace(spec.consensus, liars=int(has(Feature.LIARS)), check_share=0.3 * has(Feature.CHECKS)),
            checkpoint=replace(store, interval=self.checkpoint_interval),
            serve=replace(spec.serve, while_training=has(Feature.SERVING), max_context=16),
        )


def story_of(seed: int) -> Story:
    """Draw the story of a seed."""
    rng = random.Random(f"months {seed}")
    features: set[Feature] = {one for one in Feature if one not in (Feature.KEEPERS, *APART) and rng.random() < 0.35}
    features |= {one for one in APART if random.Random(f"{one.name.lower()} {seed}").random() < 0.35}
    if Feature.PREFERENCE in features:
        features.discard(Feature.LESSON)
    if Feature.BUCKET not in features:
        features.add(Feature.KEEPERS)
    if (config := rng.choice(CONFIGS[:1] + CONFIGS)) != CONFIGS[0]:
        features |= {Feature.LOCAL_STEPS, Feature.CHECKS}
    fewest = 3 + len(features & {Feature.COMMITTEE, Feature.LIARS})  # with fewer homes, these would have no effect
    layout = rng.choice([one for one in LARGE_LAYOUTS if sum(one) >= fewest] if fewest > 3 else SMALL_LAYOUTS)
    steps = [rng.randint(1, STEPS - 1), rng.choice([CHECKPOINT_INTERVAL, 2 * CHECKPOINT_INTERVAL, STEPS, STEPS])]
    incidents = []
    for trouble in rng.sample(list(Trouble), rng.randint(3, 6)):  # they share two steps, so that they overlap
        step = rng.choice(steps)
        count = rng.choice([1, 1, 2, sum(layout)])
        homes = tuple(rng.sample(range(sum(layout)), count))
        seconds = rng.choice([5, 40, 120]) * rng.uniform(0.5, 1.5)
        delay_s = rng.choice([0, 2, 10]) * rng.random()
        if trouble is Trouble.UPGRADE:
            step = min(step, CHECKPOINT_INTERVAL)
            homes = tuple(range(sum(layout)))
            seconds = 5
        incidents.append(Incident(trouble, step, homes, round(seconds), round(delay_s, 1), rng.choice([0, 1, 15])))
    interval = rng.choice([2, *[CHECKPOINT_INTERVAL] * 4])
    incidents += _rare_incidents(rng, sum(layout), interval)
    return Story(seed, layout, frozenset(features), tuple(incidents), config, checkpoint_interval=interval)


def _rare_incidents(rng: random.Random, homes: int, interval: int) -> Iterator[Incident]:
    """Draw what is common over months, but what independent troubles hardly ever produce within a few steps."""
    one = rng.randrange(homes)
    if rng.random() < 0.15:  # late in a round, one home keeps its inner steps and the leader forgets its plan
        yield Incident(Trouble.SLEEP, step := rng.choice([10, 11, 11, 17]), (one,), 40)
        others = tuple(other for other in range(homes) if other != one)
        yield Incident(rng.choice([Trouble.SHUTDOWN, Trouble.POWER_CUT]), step, others, 20)
    if interval < CHECKPOINT_INTERVAL and rng.random() < 0.5:  # one home misses many checkpoints in a row
        yield Incident(Trouble.STORE_OUTAGE, 1, (one,), 60)
    if rng.random() < 0.08:  # a home has to go back to a checkpoint while it cannot read the store
        yield Incident(Trouble.POWER_CUT, step := CHECKPOINT_INTERVAL + 2, (one,), 5)
        yield Incident(Trouble.STORE_OUTAGE, step, (one,), 90)
