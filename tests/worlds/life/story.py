"""What a seed draws: the chapters of a club's life, and what goes wrong in each."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from enum import StrEnum


class Plan(StrEnum):
    """What the members set out to do in a chapter."""

    FOUND = "founding"
    SERVE = "serving on"
    TRAIN_ON = "next version"
    GO_BACK = "going back"
    """The first version answers again. A later `TRAIN_ON` starts from it."""
    REST = "long rest"
    ADMIT = "admission"
    NEW_TRUSTEE = "new trustee"
    DEPART = "departure"
    SUCCEED = "succession"
    """The host is off while the trustees name her successor. She returns as a guest."""


STEPS = {
    Plan.FOUND: 4,
    Plan.SERVE: 1,
    Plan.TRAIN_ON: 3,
    Plan.GO_BACK: 1,
    Plan.REST: 1,
    Plan.ADMIT: 2,
    Plan.NEW_TRUSTEE: 2,
    Plan.DEPART: 2,
    Plan.SUCCEED: 2,
}
"""How many times the members wait for something in each chapter. A fault can come in each of these steps."""


class Mishap(StrEnum):
    """What may go wrong."""

    POWER_CUT = "power cut"
    BLACKOUT = "power cut for all"
    SHUTDOWN = "shutdown"
    SLEEP = "sleep"
    PARTITION = "partition"
    FULL_DISK = "full disk"
    COPIED = "copied folder"
    RESTORED = "restored guest"
    HOST_RESTORED = "restored host"
    DAMAGED = "damaged copy"
    TWO_RESTORED = "two restored"
    """Both keepers of a stage lose their disks in a training, and restore backups with its first checkpoint."""
    LAST_COPY = "last copy damaged"
    """In a training, one keeper of a stage loses her disk, and the other one's newest copy is damaged."""


IN_TRAINING = (Mishap.TWO_RESTORED, Mishap.LAST_COPY)
"""These come at a certain checkpoint, whatever the step and the delay of their fault are."""
PHASES = ("while gathering", "while training", "while serving", "between versions")


def fault_in(plan: Plan, step: int) -> str:
    """Return the name under which a fault in a step of a chapter is counted."""
    return f"fault in {plan}, step {step + 1}"


OCCURRENCES = (
    *Plan,
    *Mishap,
    *(f"fault {phase}" for phase in PHASES),
    *(fault_in(plan, step) for plan, steps in STEPS.items() for step in range(steps)),
)
"""All that lives can meet."""


@dataclass(frozen=True)
class Fault:
    """A mishap that comes `delay_s` after a step of its chapter has begun."""

    mishap: Mishap
    step: int = 0
    delay_s: float = 0.0
    who: int = 0
    """Chooses the machine, modulo their number."""
    seconds: float = 20.0
    is_oldest: bool = False
    """Whether a person restores her oldest backup, and not her newest."""


@dataclass(frozen=True)
class Chapter:
    """It ends when the club serves again, with two copies of every version."""

    plan: Plan
    fault: Fault | None = None
    days: int = 366
    """Of a rest."""


@dataclass(frozen=True)
class Life:
    """One world. Its first chapter is the founding."""

    seed: int
    chapters: tuple[Chapter, ...]
    founders: int = 3
    stages: int = 2
    settings: tuple[str, ...] = ()
    """Of the host, as `key=value`."""


PLOTS = (
    (Plan.TRAIN_ON,),
    (Plan.TRAIN_ON, Plan.GO_BACK),
    (Plan.TRAIN_ON, Plan.GO_BACK, Plan.TRAIN_ON),
    (Plan.SERVE, Plan.REST, Plan.TRAIN_ON),
    (Plan.SERVE, Plan.REST),
    (Plan.ADMIT, Plan.TRAIN_ON),
    (Plan.ADMIT, Plan.NEW_TRUSTEE),
    (Plan.ADMIT, Plan.NEW_TRUSTEE, Plan.DEPART),
    (Plan.SUCCEED, Plan.TRAIN_ON),
    (Plan.SUCCEED, Plan.ADMIT),
)
"""What follows the founding."""
LOCAL_STEPS = ("averaging.interval=2", "averaging.growth=1.0")
CHECKS = ("consensus.check_share=0.3",)
NO_SNAPSHOTS = ("train.local_snapshot_interval=0",)
ONE_CHECKPOINT = ("checkpoint.keep_last=1",)
ABSENCES = (Mishap.POWER_CUT, Mishap.SHUTDOWN, Mishap.SLEEP, Mishap.PARTITION)
LONG_S = 120.0


def life_of(seed: int) -> Life:
    """Draw the life of a seed."""
    rng = random.Random(f"life {seed}")
    chapters = tuple(Chapter(plan, _fault(rng, plan)) for plan in (Plan.FOUND, *rng.choice(PLOTS)))
    settings = tuple(one for feature in (LOCAL_STEPS, CHECKS, NO_SNAPSHOTS) if rng.random() < 0.3 for one in feature)
    mishaps = {one.fault.mishap for one in chapters if one.fault is not None}
    if Mishap.TWO_RESTORED in mishaps and Mishap.LAST_COPY not in mishaps:  # the latter needs an older checkpoint
        settings += ONE_CHECKPOINT
    life = Life(seed, chapters, stages=rng.choice([2, 2, 3]), settings=settings)
    if rng.random() < 0.25:  # one absence is so long that the others give up waiting
        away = rng.randrange(len(chapters))
        fault = Fault(rng.choice(ABSENCES), rng.randrange(STEPS[chapters[away].plan]), 2 * rng.random(), seconds=LONG_S)
        fault = replace(fault, who=rng.choice([0, rng.randrange(60)]))
        life = replace(life, chapters=(*chapters[:away], replace(chapters[away], fault=fault), *chapters[away + 1 :]))
    return replace(life, founders=4) if life.stages == 2 and rng.random() < 0.25 else life


def _fault(rng: random.Random, plan: Plan) -> Fault:
    trains = plan in (Plan.FOUND, Plan.TRAIN_ON)
    return Fault(
        rng.choice([one for one in Mishap if trains or one not in IN_TRAINING]),
        rng.randrange(STEPS[plan]),
        round(rng.choice([2, 6, 15]) * rng.random(), 1),
        rng.randrange(60),
        round(rng.choice([5, 20, 60]) * rng.uniform(0.5, 1.5)),
        rng.random() < 0.5,
    )
