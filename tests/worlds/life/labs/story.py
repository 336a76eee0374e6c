"""What a seed draws for a club of labs. A scheduler's hour lasts two minutes, but timeouts are the product's."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from enum import StrEnum

NAMES = ("north", "east", "south", "west", "centre", "coast")
IDLE_LIMIT_S = 30.0
COMMON_START_S = 120.0
STEPS = 12
FURTHER_STEPS = 4
FURTHER_RATE = 0.03
SNAPSHOT_INTERVAL = 5
SPIKE_STEP = 14
"""A leader first has to see eight usual losses, so a run with a spike is longer."""


class Blow(StrEnum):
    """How a scheduler takes a job away."""

    PREEMPTION = "preemption"
    """SIGTERM, and SIGKILL half a minute later."""
    KILL = "kill"
    """SIGKILL without a warning."""
    NODE_FAILURE = "node failure"
    """The node answers no more, and what it has not synced is lost."""


@dataclass(frozen=True)
class Lab:
    """A site, and its scheduler."""

    name: str
    boxes: int = 1
    has_one_job: bool = True
    """Whether one job has all its boxes. Otherwise each has its own."""
    speed: float = 1.0
    ranks: int = 1
    submits_at: float = 0.0
    queue_s: float = 5.0
    """The longest time for which its queue keeps a job that may start."""
    time_limit_s: float = 3600.0
    clock_off_s: float = 0.0
    approves_late: bool = False
    """Whether it first submits a job without having approved, while those of others may run."""


@dataclass(frozen=True)
class Incident:
    """It comes `delay_s` after the run has reached a step. With step 0, that is after the first job's start."""

    blow: Blow
    step: int
    delay_s: float = 0.0
    who: int | None = 0
    """Chooses the job, modulo their number. The first is the host's, and None means all."""
    away_s: float = 0.0
    """How long the cluster is busy with other jobs afterwards."""
    strikes_replica: bool = False
    """Whether it strikes the other job with the stage of the chosen one."""
    purges_snapshots: bool = False
    """Whether the scratch disk is purged before the job starts again."""
    loses_home: bool = False
    """Whether such a purge takes the whole state directory, which the lab then restores from a backup of its keys."""


@dataclass(frozen=True)
class LabsStory:
    """One world. Its first lab hosts."""

    seed: int
    labs: tuple[Lab, ...]
    incidents: tuple[Incident, ...] = ()
    repeats: int = 0
    """How many commands of the founding are typed once more."""
    change: str = ""
    """The setting that a lab asks for during the training, as `key=value`."""
    has_spike: bool = False
    replicas: int = 1
    settings: tuple[str, ...] = ()
    """Further settings with which the host founds the club."""
    votes_without_jobs: bool = False
    """Whether the labs ask for the change only when the training has begun and all their jobs are queued."""
    follows_advice: bool = False
    """Whether the trustees go back to a checkpoint when a waiting job advises that."""
    types_setting: bool = False
    """Whether the host gives a setting to `tessera host` during the training, in place of `tessera set`."""
    changes_founding: bool = False
    """Whether the host changes the learning rate after the others have approved."""
    opens_export: bool = False
    """Whether a lab asks for an export after the last step, and never finishes it."""
    starts_after_end: bool = False
    """Whether each lab submits its job once more after the last step."""
    continues: bool = False
    """Whether the labs then train `FURTHER_STEPS` more."""
    changes_continuation: bool = False
    """Whether the host gives those steps another learning rate, which each lab has to approve."""

    @property
    def steps(self) -> int:
        """The number with which the club is founded."""
        return SPIKE_STEP + 3 if self.has_spike else STEPS

    @property
    def stages(self) -> int:
        """Each box has one."""
        return sum(lab.boxes for lab in self.labs) // self.replicas


OCCURRENCES = (
    *(f"{blow} of {whom}" for blow in Blow for whom in ("the host", "a guest", "all")),
    "two boxes",
    "repeated founding",
    "job before the approval",
    "time limit",
    "common start",
    "late job",
    "steps lost to a kill",
    "change of settings",
    "spike",
    "job after the end",
    "missed end",
    "two replicas",
    "wait for a disk",
    "purged snapshots",
    "vote while no job runs",
    "return by hand",
    "steps given up on advice",
    "setting at the host's command",
    "changed founding",
    "new job after the end",
    "continuation",
    "continuation with an open export",
    "changed continuation",
    "return from the keys",
)
"""All that labs can meet."""
BLOWS = (Blow.PREEMPTION, Blow.PREEMPTION, Blow.PREEMPTION, Blow.KILL, Blow.NODE_FAILURE)
CHANGES = (
    "optimizer.lr=0.02",
    "train.steps=+3",
    "optimizer.decay_start=now",
    "checkpoint.interval=4",
    "train.local_snapshot_interval=3",
    "checkpoint.resume_commit=6",
)


def labs_story(seed: int) -> LabsStory:
    """Draw the story of a seed."""
    rng = random.Random(f"labs {seed}")
    count = rng.choice([3, 3, 3, 4, 4, 5])
    with_two_boxes = rng.randrange(count) if count < 5 and rng.random() < 0.35 else None
    labs = tuple(_lab(rng, name, 2 if number == with_two_boxes else 1) for number, name in enumerate(NAMES[:count]))
    has_spike = rng.random() < 0.15
    steps = LabsStory(seed, labs, has_spike=has_spike).steps
    incidents = tuple(_incident(rng, steps) for _ in range(rng.randint(2, 4)))
    change = rng.choice(CHANGES) if rng.random() < 0.45 else ""
    story = LabsStory(seed, labs, incidents, rng.randrange(3), change, has_spike)
    if rng.random() < 0.4:
        story = _with_replicas(rng, story)
    return _with_changes_of_mind(rng, story)


def _with_changes_of_mind(rng: random.Random, story: LabsStory) -> LabsStory:
    if story.change and rng.random() < 0.4:
        all_queued = Incident(Blow.PREEMPTION, rng.randrange(6, 9), who=None, away_s=60)
        story = replace(story, incidents=(*story.incidents, all_queued), votes_without_jobs=True)
    story = replace(
        story,
        follows_advice=story.replicas > 1 and not story.change and rng.random() < 0.5,
        types_setting=rng.random() < 0.2,
        changes_founding=rng.random() < 0.2,
        opens_export=rng.random() < 0.5,
        starts_after_end=rng.random() < 0.3,
        continues=rng.random() < 0.35,
    )
    incidents = (replace(one, loses_home=one.purges_snapshots and rng.random() < 0.6) for one in story.incidents)
    return replace(story, incidents=tuple(incidents), changes_continuation=story.continues and rng.random() < 0.4)


def _with_replicas(rng: random.Random, story: LabsStory) -> LabsStory:
    """Both labs of a stage go, one after the other, and either may return first."""
    labs = tuple(_lab(rng, name, 1) for name in NAMES[: rng.choice([4, 4, 4, 6])])
    first_step = rng.randrange(1, story.steps - 4)
    first = Incident(rng.choice(BLOWS), first_step, who=rng.randrange(60), away_s=rng.choice([20, 40, 60]))
    second = replace(
        first,
        blow=rng.choice(BLOWS),
        step=rng.randrange(first_step + 1, story.steps),
        away_s=rng.choice([0, 90, 200]),
        strikes_replica=True,
        purges_snapshots=rng.random() < 0.15,
    )
    return replace(story, labs=labs, replicas=2, incidents=(first, second, *story.incidents[: rng.randrange(3)]))


def _lab(rng: random.Random, name: str, boxes: int) -> Lab:
    return Lab(
        name,
        boxes,
        has_one_job=rng.random() < 0.5,
        speed=rng.choice([0.7, 1.0, 2.0]),
        ranks=rng.choice([1, 2]),
        submits_at=round(rng.choice([10, 10, 100]) * rng.random()),
        queue_s=rng.choice([5, 5, 5, 5, 15, 15, 60]),
        time_limit_s=rng.choice([100, 150, 3600]),
        clock_off_s=round(rng.uniform(-3, 3), 1),
        approves_late=rng.random() < 0.2,
    )


def _incident(rng: random.Random, steps: int) -> Incident:
    blow = rng.choice(BLOWS)
    step = rng.choice([0, steps, *[rng.randrange(1, steps)] * 4])  # the start and the end have their own rules
    who = rng.choice([None, 0, rng.randrange(60), rng.randrange(60)])
    return Incident(blow, step, round((20 if step == 0 else 5) * rng.random(), 2), who)
