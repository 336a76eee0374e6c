"""What a seed draws for labs that have a cut for each majority. A scheduler's hour lasts two minutes."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

from tests.worlds.life.labs.story import CHANGES, NAMES, Blow, Lab, LabsStory

STEPS = 40
LOST_LAB_WAIT_S = 60.0
CHECKPOINT_INTERVAL = 10
SAMPLES = 4
"""Those of one step."""
FIRST_SPIKE = 12
"""The model has learned enough by this step for garbage to stand out."""
WITH_A_SPIKE = ("train.max_spike_rollbacks=1", "optimizer.lr=0.01")
"""On its few tokens, the usual rate lets float32 drift from the reference even in one process."""
SLOW = 0.0002
"""Boxes that are declared with this speed compute for so long that a further lab makes a step faster."""
FOUR = tuple(Lab(name, ranks=2, speed=SLOW) for name in NAMES[:4])


@dataclass(frozen=True)
class Strike:
    """A scheduler takes a lab's job away, `delay_s` after a moment."""

    lab: str
    moment: int | str
    """A step that the training has reached, or one of `MOMENTS`, when that next occurs."""
    blow: Blow = Blow.PREEMPTION
    away_s: float = 60.0
    delay_s: float = 0.0
    restores: bool = False
    """Whether the lab then puts back the folder that it has had at the training's third step."""
    is_of_one_node: bool = False
    """Whether only a further node fails, if the lab's stages are on several then."""


MOMENTS = ("a hand-over", "a signature", "a new run")
"""The moments in the middle of a switch."""


@dataclass(frozen=True)
class NewCuts:
    """The host asks the trustees for other cuts once the training has reached a step."""

    step: int
    without: str = ""
    """A lab that leaves for good before."""
    newcomer: Lab | None = None
    successor: str = ""
    """A lab that becomes the host before, and then asks."""


@dataclass(frozen=True)
class Spike:
    """The samples of one step are garbage, so the run rolls back and skips them."""

    step: int
    strike: Strike | None = None
    """One that follows the rollback."""


@dataclass(frozen=True)
class GoingBack:
    """From a step on, the trustees send the training back as soon as a lab is offered a checkpoint."""

    step: int
    depth: int = 0
    """How many newer checkpoints are given up, if there are so many."""
    strike: Strike | None = None
    """One that follows their agreement."""


@dataclass(frozen=True)
class Story:
    """One world. Its first lab hosts, and its strikes come in their order."""

    seed: int
    strikes: tuple[Strike, ...] = ()
    labs: tuple[Lab, ...] = FOUR
    steps: int = STEPS
    change: str = ""
    """The setting that a lab asks for during the training, as `key=value`."""
    relay_down: tuple[int, float] | None = None
    """The step at which the relay fails, and for how long."""
    has_cuts: bool = True
    """Whether it is founded with them. If not, each lab has one stage, as in release 0.11.0."""
    new_cuts: NewCuts | None = None
    spike: Spike | None = None
    going_back: GoingBack | None = None

    @property
    def founding(self) -> LabsStory:
        """The story by which the labs found their club."""
        settings = (
            f"layout.majority_cuts={self.has_cuts}",
            f"train.num_microbatches={SAMPLES}",
            "train.microbatch_size=1",
            f"layout.max_model_share={0.52 if len(self.labs) % 2 == 0 else 0.7}",
            f"layout.lost_lab_wait_s={LOST_LAB_WAIT_S}",
            "model.num_layers=12",
            f"train.steps={self.steps}",
            f"checkpoint.interval={CHECKPOINT_INTERVAL}",
            "mesh.idle_limit_s=120",
            *(WITH_A_SPIKE if self.spike else ()),
        )
        return LabsStory(self.seed, self.labs, change=self.change, settings=settings)


OCCURRENCES = (
    "a switch",
    "a switch before the first checkpoint",
    "a cut without the host",
    "a wait of too few labs",
    *(f"a blow at {moment}" for moment in MOMENTS),
    "several nodes",
    "a lost node",
    "cuts for a lab that had several boxes",
    "old folder",
    "relay down",
    "a lab that has left",
    "a new lab",
    "a new host",
    "a host that has left",
    "cuts for a club without any",
    "a spike",
    "a blow at a spike",
    "going back within a cut",
    "going back by a switch",
    "a blow at going back",
    "a chosen checkpoint that is gone",
)
"""What only these labs can meet."""


def story_of(seed: int) -> Story:
    """Draw the story of a seed."""
    rng = random.Random(f"switching {seed}")
    names = NAMES[: rng.choice([4, 4, 4, 4, 5])]
    speed = rng.choice([SLOW, SLOW, SLOW, 1.0])
    labs = tuple(
        Lab(name, ranks=2, speed=speed, queue_s=rng.choice([5, 5, 20]), clock_off_s=round(rng.uniform(-3, 3), 1))
        for name in names
    )
    strikes = []
    for step in sorted(rng.sample(range(1, STEPS + 1), rng.randint(2, 3))):
        strikes.append(_strike(rng, rng.choice(names), step))
        if rng.random() < 0.5:
            moments: list[int | str] = [step, *MOMENTS, *MOMENTS]
            strikes.append(_strike(rng, rng.choice(names), rng.choice(moments)))
    change = rng.choice(CHANGES) if rng.random() < 0.3 else ""
    relay_down = (rng.randrange(1, STEPS), rng.choice([20.0, 70.0])) if rng.random() < 0.2 else None
    story = Story(seed, tuple(strikes), labs, change=change, relay_down=relay_down)
    if rng.random() < 0.3:
        limited = (replace(lab, time_limit_s=rng.choice([200, 300, 3600])) for lab in labs)
        story = replace(story, labs=tuple(limited))
    if not change and rng.random() < 0.4:
        story = _with_new_cuts(rng, story)
    return _with_one_lost_disk(_with_returns(_with_successor(_with_late_lab(story))))


def with_nodes(story: Story) -> Story:
    """Give some labs several nodes in two thirds of the stories. The rest of the story stays as it is."""
    rng = random.Random(f"nodes {story.seed}")
    if rng.random() < 1 / 3:
        return story
    names = [lab.name for lab in story.labs]
    sizes = {name: rng.choice([2, 2, 3]) for name in rng.sample(names, rng.randint(1, 3))}
    labs = tuple(replace(lab, boxes=sizes.get(lab.name, 1)) for lab in story.labs)
    strikes = (replace(strike, is_of_one_node=rng.random() < 0.4) for strike in story.strikes)
    story = replace(story, labs=labs, strikes=tuple(strikes))
    if (wanted := story.new_cuts) is not None and wanted.newcomer is not None:
        story = replace(story, new_cuts=replace(wanted, newcomer=replace(wanted.newcomer, boxes=rng.choice([1, 2]))))
    return story


def _with_late_lab(story: Story) -> Story:
    """Let the first job of one lab come minutes after the others in a quarter of the stories."""
    rng = random.Random(f"late lab {story.seed}")
    if rng.random() >= 0.25:
        return story
    late = rng.choice(story.labs)
    submits_at = round(rng.uniform(100, 200))  # the others give it up about in the middle of that
    return replace(story, labs=tuple(replace(lab, submits_at=submits_at) if lab is late else lab for lab in story.labs))


def _with_successor(story: Story) -> Story:
    """Let another lab take over in half of the stories in which a lab comes or goes. The host may be the one to go."""
    rng = random.Random(f"successor {story.seed}")
    wanted = story.new_cuts
    if wanted is None or not story.has_cuts or rng.random() < 0.5:
        return story
    host, *guests = (lab.name for lab in story.labs)
    without = wanted.without and rng.choice([host, host, wanted.without])
    successor = rng.choice([name for name in guests if name != without])
    return replace(story, steps=3 * STEPS, new_cuts=replace(wanted, without=without, successor=successor))


def _with_one_lost_disk(story: Story) -> Story:
    """Let only one lab put back an old folder. A checkpoint has two copies, so it may not outlast a second one."""
    restoring: list[str] = []

    def limited(strike: Strike) -> Strike:
        restoring.extend([strike.lab] * strike.restores)
        return replace(strike, restores=strike.restores and strike.lab == restoring[0])

    story = replace(story, strikes=tuple(map(limited, story.strikes)))
    if story.spike and story.spike.strike:
        story = replace(story, spike=replace(story.spike, strike=limited(story.spike.strike)))
    if story.going_back and story.going_back.strike:
        story = replace(story, going_back=replace(story.going_back, strike=limited(story.going_back.strike)))
    return story


def _with_returns(story: Story) -> Story:
    """Give a quarter of the stories a spike, a going back, or both. The rest of the story does not depend on that."""
    rng = random.Random(f"returns {story.seed}")
    if rng.random() >= 0.25:
        return story
    struck = [strike.moment for strike in story.strikes if isinstance(strike.moment, int)]

    def near_a_strike(first: int, last: int) -> int:
        steps = [step + off for step in struck for off in range(-2, 5) if first <= step + off <= last]
        return rng.choice(steps or range(first, last + 1))

    def following(moment: str) -> Strike | None:
        return _strike(rng, rng.choice(story.labs).name, moment) if rng.random() < 0.6 else None

    has_spike, goes_back = rng.choice([(True, False), (False, True), (False, True), (True, True)])
    if has_spike:
        story = replace(story, spike=Spike(near_a_strike(FIRST_SPIKE, STEPS - 1), following("a spike")))
    if goes_back:
        step = near_a_strike(3, STEPS - CHECKPOINT_INTERVAL)  # the trustees need some steps to agree
        story = replace(story, going_back=GoingBack(step, rng.randrange(3), following("going back")))
    return story


def _with_new_cuts(rng: random.Random, story: Story) -> Story:
    step = rng.randrange(3, STEPS // 2)
    labs = story.labs
    story = replace(story, steps=2 * STEPS)
    match rng.randrange(3):
        case 0:
            return replace(story, new_cuts=NewCuts(step, without=rng.choice(labs[1:]).name))
        case 1:
            return replace(story, new_cuts=NewCuts(step, newcomer=replace(labs[-1], name=NAMES[len(labs)])))
    return replace(story, has_cuts=False, new_cuts=NewCuts(step))


def _strike(rng: random.Random, lab: str, moment: int | str) -> Strike:
    blow = rng.choice([Blow.PREEMPTION, Blow.PREEMPTION, Blow.KILL, Blow.NODE_FAILURE])
    away_s = rng.choice([0.0, 40.0, 80.0, 150.0])
    return Strike(lab, moment, blow, away_s, round(rng.choice([0, 3]) * rng.random(), 2), rng.random() < 0.1)
