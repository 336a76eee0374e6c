"""Replays the jobs of labs in virtual time, through the product's `SwitchRule` and `IdleRule`.

These two decide when a lab starts, hands over, signs a switch, waits or requeues. The rest is a stand-in: steps, saves
and starts take the plan's times, the relay always answers, and a switch holds once a majority has signed it.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from benchmarks.labs.schedulers import Job, Scheduler
from orchestrator.club.switching import rule
from orchestrator.config.run_config import RunConfig
from orchestrator.planning.majorities.holdings import majority_of
from orchestrator.planning.majority_cuts import MajorityCuts
from orchestrator.planning.presences import HELD_S
from orchestrator.slurm import common_start

RESTART_S = 15.0
"""A lab's command is silent for this long when it starts, and again after each run."""
CALM_S = 900.0
"""While nothing changes, the rules are asked only this often, and at their deadlines."""
REQUEUE_S = 120.0
"""Slurm keeps a requeued job from starting for this long, which is the default of its `cred_expire`."""


class _Phase(Enum):
    RESTING = auto()
    """Some of the run's labs have no participant. Those of the others are paused."""
    STARTING = auto()
    TRAINING = auto()
    SAVING = auto()


@dataclass
class _Run:
    number: int
    cut: int
    first_step: int
    step: int
    checkpoint: rule.Saved
    phase: _Phase = _Phase.RESTING
    until: float = math.inf
    """The end of the start, of the step under way, or of the save."""
    is_fetched: bool = False
    saved_step: int = 0
    """The newest step that every lab of the run has on its disk, in a snapshot or in a checkpoint."""
    closed: set[str] = field(default_factory=set)
    signatures: dict[str, rule.Switch] = field(default_factory=dict)
    handed_over_at: dict[str, float] = field(default_factory=dict)
    lacks_since: dict[str, tuple[int, float]] = field(default_factory=dict)


@dataclass
class _Lab:
    name: str
    scheduler: Scheduler
    job: Job
    """The running one, or the next one."""
    idle: common_start.IdleRule | None = None
    """That of its running job's command."""
    switch: rule.SwitchRule | None = None
    word: rule.Presence | None = None
    """What the others have last heard of it."""
    heard_at: float = -math.inf
    silent_until: float = 0.0
    settled_at: float = 0.0
    is_running: bool = False
    is_leaving: bool = False
    has_stepped: bool = False
    """Whether its command has seen a step."""
    waits_until: float = math.inf
    fruitless_starts: int = 0
    """Its attempts since the last step, with the running one."""
    stalled_since: float = math.inf
    queues_s: list[float] = field(default_factory=list)


@dataclass
class Outcome:
    """What a replay has seen."""

    learned: float = 0.0
    """The steps that have lasted, each over the `token_factor` of its cut."""
    lost_steps: int = 0
    switches_s: list[float] = field(default_factory=list)
    """The time without training of each switch for which no lab had to be awaited."""
    allocated_s: float = 0.0
    training_s: float = 0.0
    """These two are sums over the labs."""
    stalled_s: float = 0.0
    """The time in which the present labs have no cut."""
    requeues: int = 0
    holds: int = 0


class Replay:
    """One club. A lab's nodes are one job, and the cuts' times have them save and load side by side.

    Args:
        config: has the intervals of saving, the idle limit and the wait for a lost lab.
        cuts: of the club. The first one founds it.
        schedulers: by the names of the labs, the host first.
        notice_s: how long before its end a job is signalled, unless it is killed.
    """

    def __init__(
        self, config: RunConfig, cuts: MajorityCuts, schedulers: Mapping[str, Scheduler], notice_s: float
    ) -> None:
        self._config = config
        self._cuts = cuts.cuts
        self._speeds = [rule.CutSpeed(cut.labs, cut.step_s) for cut in cuts.cuts]
        self._switch_s = cuts.switch_s
        self._notice_s = notice_s
        self._labs = {name: _Lab(name, queue, queue.submit(0.0)) for name, queue in schedulers.items()}
        self._host = next(iter(schedulers))
        self._quorum = majority_of(len(schedulers))
        self._run = _Run(0, 0, 0, 0, rule.BEGINNING, is_fetched=True)
        self._is_bound = False
        """Whether the host has given up founding the club again, which the first switch needs."""
        self._now = 0.0
        self._changed_at = 0.0
        self._stopped_at: float | None = None
        """When the training has stopped, unless a lab had to be awaited since."""
        self.outcome = Outcome()

    def play(self, seconds: float) -> Outcome:
        """Run for this long."""
        while self._now < seconds:
            self._advance_run()
            for lab in self._labs.values():
                self._advance_job(lab)
            for lab in self._labs.values():
                if lab.idle is not None and self._now >= lab.silent_until:
                    self._ask_rules(lab)
            self._sleep(seconds)
        self._advance_run()  # the steps of the last sleep
        return self.outcome

    def _sleep(self, end: float) -> None:
        now = self._now
        run = self._run
        due = [end]
        if any(lab.idle is not None for lab in self._labs.values()):  # otherwise there is no rule to ask
            due.append(now + CALM_S)
            # The others hear of a change with the next call, and their answers with the one after it.
            due += [at + beats * rule.BEAT_S for at in (self._changed_at, *self._deadlines()) for beats in range(3)]
        if run.phase in (_Phase.STARTING, _Phase.SAVING):
            due.append(run.until)
        for lab in self._labs.values():
            due += [lab.job.start, lab.job.end - self._notice_s, lab.job.end, lab.waits_until]
        self._now = min(at for at in due if at > now)
        for lab in self._labs.values():
            if lab.heard_at == now:  # it has gone on calling meanwhile
                lab.heard_at = max(now, self._now - rule.BEAT_S)
        allocated = {name for name, lab in self._labs.items() if lab.idle is not None}
        if not any(cut.labs <= allocated for cut in self._cuts):
            self.outcome.stalled_s += self._now - now
        self.outcome.allocated_s += (self._now - now) * len(allocated)
        self.outcome.training_s += (self._now - now) * (run.phase is _Phase.TRAINING) * len(self._members())

    def _deadlines(self) -> Iterator[float]:
        """Yield the times at which a `SwitchRule` may decide otherwise, although no job has come or gone."""
        for lab in self._labs.values():
            yield lab.silent_until
            yield lab.settled_at
            if not self._run.step:  # a majority gives the last lab this long
                yield lab.job.start + RESTART_S + rule.ABSENT_S + self._switch_s
            if lab.word is not None and lab.heard_at < self._now:
                yield lab.heard_at + rule.ABSENT_S
                yield lab.heard_at + rule.ABSENT_S + self._switch_s
        if self._run.phase is _Phase.RESTING and self._run.step > self._run.checkpoint.commit:
            yield from (since + self._config.layout.lost_lab_wait_s for _, since in self._run.lacks_since.values())

    def _members(self) -> list[_Lab]:
        return [lab for name, lab in self._labs.items() if name in self._cuts[self._run.cut].labs]

    def _enter(self, phase: _Phase, seconds: float = math.inf) -> None:
        if self._run.phase is _Phase.TRAINING:
            self._stopped_at = self._now
        self._run.phase = phase
        self._run.until = self._now + seconds
        self._changed_at = self._now

    # The run

    def _advance_run(self) -> None:
        run = self._run
        cut = self._cuts[run.cut]
        while run.phase is _Phase.TRAINING and run.until <= self._now:
            run.until += cut.step_s
            self._commit()
        if run.phase is _Phase.STARTING and run.until <= self._now:
            if not run.is_fetched and self._stopped_at is not None:
                self.outcome.switches_s.append(self._now - self._stopped_at)
            run.is_fetched = True
            self._go_back(run.saved_step)
            self._enter(_Phase.TRAINING, cut.step_s)
        elif run.phase is _Phase.SAVING and run.until <= self._now:
            run.checkpoint = rule.Saved(0, run.step)
            run.saved_step = run.step
            self._end_participants()

    def _commit(self) -> None:
        run = self._run
        run.step += 1
        self.outcome.learned += 1 / self._cuts[run.cut].token_factor
        for lab in self._members():
            lab.has_stepped = True
            lab.fruitless_starts = 0
        if run.step % self._config.train.local_snapshot_interval == 0:
            run.saved_step = run.step
        if run.step % self._config.checkpoint.interval == 0:
            run.checkpoint = rule.Saved(0, run.step)

    def _go_back(self, step: int) -> None:
        lost = self._run.step - step
        self.outcome.lost_steps += lost
        self.outcome.learned -= lost / self._cuts[self._run.cut].token_factor
        self._run.step = step

    def _hand_over(self) -> None:
        """One member is interrupted. Only a run that has all its stages can write a checkpoint."""
        run = self._run
        if run.phase is _Phase.TRAINING and run.step > run.first_step:
            self._enter(_Phase.SAVING, self._cuts[run.cut].save_s)
        elif run.phase is not _Phase.SAVING:
            self._end_participants()

    def _end_participants(self) -> None:
        self._enter(_Phase.RESTING)
        for lab in self._members():
            if lab.is_running:
                lab.is_running = False
                lab.switch = None
                assert lab.idle is not None
                if lab.has_stepped:  # the real rule hears of that within a second
                    lab.idle.handle(self._now, "", has_stepped=True)
                self._begin_command(lab, lab.idle.idle_since, lab.idle.stalled_since)

    def _start(self, lab: _Lab) -> None:
        lab.is_running = True
        self._changed_at = self._now
        run = self._run
        if all(member.is_running for member in self._members()):
            cut = self._cuts[run.cut]
            self._enter(_Phase.STARTING, cut.start_s + (not run.is_fetched) * cut.fetch_s)

    def _sign(self, lab: _Lab, switch: rule.Switch) -> None:
        run = self._run
        if run.signatures.get(lab.name) != switch:
            self._changed_at = self._now
        run.closed.add(lab.name)
        run.signatures[lab.name] = switch
        if Counter(run.signatures.values())[switch] < self._quorum:
            return
        assert run.phase is _Phase.RESTING, "two cuts would train at once"
        commit = switch.checkpoint.commit
        self._go_back(commit)
        self._run = _Run(run.number + 1, switch.cut, commit, commit, switch.checkpoint, saved_step=commit)
        self._changed_at = self._now
        for one in self._labs.values():
            one.switch = None

    # Jobs

    def _advance_job(self, lab: _Lab) -> None:
        now = self._now
        if lab.idle is None:
            if now >= lab.job.start:
                self._begin_job(lab)
            return
        if not lab.job.is_killed and not lab.is_leaving and now >= lab.job.end - self._notice_s:
            self._signal(lab)
        if now >= lab.job.end or (lab.is_leaving and not lab.is_running):
            self._end_job(lab, now)

    def _begin_job(self, lab: _Lab) -> None:
        lab.queues_s.append(lab.job.queued_s)
        lab.fruitless_starts += 1
        self._begin_command(lab, math.inf, lab.stalled_since)

    def _begin_command(self, lab: _Lab, idle_since: float, stalled_since: float) -> None:
        lab.has_stepped = False
        lab.idle = common_start.IdleRule(
            self._config.mesh,
            queued_s=lab.job.queued_s,
            fruitless_starts=max(0, lab.fruitless_starts - 1),
            recent_queues_s=lab.queues_s,
            idle_since=idle_since,
            stalled_since=stalled_since,
        )
        lab.silent_until = self._now + RESTART_S
        self._changed_at = self._now

    def _signal(self, lab: _Lab) -> None:
        lab.is_leaving = True
        lab.word = None  # it says goodbye
        self._changed_at = self._now
        if lab.is_running:
            self._hand_over()

    def _end_job(self, lab: _Lab, eligible: float) -> None:
        if lab.is_running and self._run.phase is _Phase.SAVING:  # the others then end without a checkpoint
            self._end_participants()
        elif lab.is_running:
            self._enter(_Phase.RESTING)
        assert lab.idle is not None
        self._labs[lab.name] = _Lab(
            lab.name,
            lab.scheduler,
            lab.scheduler.submit(eligible),
            word=lab.word,
            heard_at=lab.heard_at,
            fruitless_starts=lab.fruitless_starts,
            stalled_since=lab.idle.stalled_since,
            queues_s=lab.queues_s,
        )
        self._changed_at = self._now

    # The rules

    def _ask_rules(self, lab: _Lab) -> None:
        if lab.is_leaving:
            return
        awaited = ""
        for effect in self._switch_rule(lab).handle(self._now, self._roll(lab)):
            match effect:
                case rule.Start():
                    self._start(lab)
                case rule.HandOver():
                    self._run.handed_over_at.setdefault(lab.name, self._now)
                    self._hand_over()
                case rule.Switch():
                    self._is_bound |= self._run.step > 0 or lab.name == self._host
                    if self._is_bound:
                        self._sign(lab, effect)
                    else:
                        awaited = self._host
                case rule.Wait(reason) if self._run.phase is not _Phase.SAVING or not lab.is_running:
                    awaited = reason
                    if self._run.phase is _Phase.RESTING:
                        self._stopped_at = None
        assert lab.idle is not None
        for left in lab.idle.handle(self._now, awaited, has_stepped=lab.has_stepped):
            match left:
                case common_start.Wait(until=until):
                    lab.waits_until = until
                case common_start.Requeue(begin=begin):
                    self._requeue(lab, max(begin, self._now + REQUEUE_S))
                case common_start.Hold():
                    self.outcome.holds += 1
                    self._requeue(lab, self._now + HELD_S)
                    self._labs[lab.name].fruitless_starts = 0

    def _requeue(self, lab: _Lab, begin: float) -> None:
        self.outcome.requeues += 1
        self._signal(lab)
        self._end_job(lab, begin)

    def _switch_rule(self, lab: _Lab) -> rule.SwitchRule:
        if lab.switch is None:
            lab.settled_at = self._now + rule.SETTLE_S
            lost_wait_s = self._config.layout.lost_lab_wait_s
            handed_over_at = self._run.handed_over_at.get(lab.name, -math.inf)
            lab.switch = rule.SwitchRule(
                lab.name, self._speeds, self._quorum, self._switch_s, lost_wait_s, handed_over_at
            )
        return lab.switch

    def _roll(self, lab: _Lab) -> rule.Roll:
        """Let a lab call the others, and return what it hears."""
        now = self._now
        run = self._run
        labs = self._cuts[run.cut].labs
        others = {}
        overdue = set()
        silent_s = {}
        for other in self._labs.values():
            is_calling = other.idle is not None and now >= other.silent_until
            if not is_calling and other.word is not None and other.word.is_running:
                silent_s[other.name] = now - other.heard_at
            if other is not lab and other.word is not None and (is_calling or now < other.heard_at + rule.ABSENT_S):
                others[other.name] = other.word
                if not is_calling:
                    overdue.add(other.name)
        step = run.step if lab.name in labs else run.first_step
        if labs <= {lab.name, *others}:
            run.lacks_since.pop(lab.name, None)
        elif run.lacks_since.get(lab.name, (-1, now))[0] != step:
            run.lacks_since[lab.name] = step, now
        lab.word = rule.Presence(
            run.number,
            step,
            run.checkpoint,
            is_running=lab.is_running,
            has_closed=lab.name in run.closed,
            waited_s=now - run.lacks_since.get(lab.name, (step, now))[1],
            seconds_left=lab.job.limit - self._notice_s - now,
            is_bound=self._is_bound,
        )
        lab.heard_at = now
        return rule.Roll(lab.word, others, run.cut, overdue, silent_s=silent_s)
