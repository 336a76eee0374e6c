"""What a club promises to labs. `RunInvariants` checks each step against one process, and `RuleWatch` the shares."""

from __future__ import annotations

import math
from collections.abc import Sequence

from actors.interface.spec import STATES, ParticipantSpec
from actors.steps.consensus.decision import Decision
from actors.steps.consensus.timeline import timeline_of
from actors.steps.shared import effects
from checkpoint.states.snapshot_folder import SnapshotFolder
from orchestrator.club.folder.stored_state import FINISHED, is_unconfirmed
from orchestrator.testing.home import Home
from sharding.plan.steering import has_gone_back
from tests.worlds.life.labs.jobs import Job, JobState
from tests.worlds.life.labs.steering import SettingChange
from tests.worlds.life.labs.story import COMMON_START_S, IDLE_LIMIT_S, SNAPSHOT_INTERVAL, LabsStory
from tests.worlds.life.machine import Machine
from tests.worlds.life.rule_watch import RuleViolation
from tests.worlds.life.world import LifeWorld
from tests.worlds.months.world import Stalled
from tests.worlds.trace import Trace

NOTICE_S = 30.0
"""The time that a job has to notice that a node is gone, beside its idle limit."""
STALL_S = 90.0
"""While all jobs run, the run reaches another step within this time."""
AGREED_STEPS = 10
"""A change is in force so many steps after the last consent."""


class Contract:
    """Watches the jobs and the run's decisions. It asks the product neither whom a job awaits, nor why steps are lost.

    Args:
        world: in which the jobs run.
        jobs: of all labs.
        change: that they may ask for.
        met: gets the names of what has occurred.
        story: what happens.
    """

    def __init__(
        self,
        world: LifeWorld,
        jobs: Sequence[Job],
        change: SettingChange,
        met: set[str],
        story: LabsStory | None = None,
    ) -> None:
        self._world = world
        self._jobs = jobs
        self._change = change
        self._met = met
        self._removed: set[str] = set()
        self._ended_runs = set(world.runs)
        self._runs: int | None = None
        """How many runs the jobs had started when this one began. A lab may start with a founding that is replaced."""
        self.spec: ParticipantSpec | None = None
        """That of a participant of the run."""
        self._told_at = math.inf
        """The time since which enough labs have left word of the end at the relay."""
        self._alone_at = 0.0
        """When a job has last run that had started too early for that word. The others may have to tell it."""
        self._has_common_snapshots = story is None or story.replicas == 1
        """Whether every stage has each periodic snapshot. A replica that was away lacks some."""
        self.newest: Decision | None = None
        self.has_seen_end: set[str] = set()
        """The seats whose participants have known the run's last decision."""
        self._killed: dict[str, Home | None] = {}
        """The last process of each seat that was killed, and has not applied a step since."""
        self._complete_at = 0.0
        """When all jobs have last run together."""
        self._stepped_at = 0.0
        self._moved_at = 0.0
        """When the run has last reached another step, or lacked a job."""
        self._ended_at = 0.0
        """When a seat has last heard of the end."""
        self._steps_since_consent = 0
        world.watch = self._watch

    def killed(self, machine: Machine) -> None:
        """Note that a seat has lost its process without a signal, which may cost steps."""
        self._killed[machine.name] = machine.home
        if not _has_finished(machine):  # a process keeps the last decision in memory until its command has noted it
            self.has_seen_end.discard(machine.name)

    def excuse(self, machine: Machine) -> None:
        """Note that the trustees remove a seat, so that its disk no longer counts."""
        self._killed[machine.name] = machine.home
        self._removed.add(machine.name)

    def _watch(self, home: Home, effect: effects.Effect) -> None:
        assert home.participant is not None
        decision = home.participant.context.decision
        if home.spec.config_hash in self._ended_runs:
            return
        if self._runs is None and decision.view_number > 0:
            self._runs = len(self._world.runs)
            self.spec = home.spec
        if isinstance(effect, effects.ApplyUpdate) and self._killed.get(home.name) is not home:
            self._killed.pop(home.name, None)
        if decision.finished and home.name not in self.has_seen_end:
            self._ended_at = self._world.now
            self.has_seen_end.add(home.name)
        before = self.newest
        if before is None or decision.slot > before.slot:
            self.newest = decision
            if before is not None:
                self._decided(before, decision)

    def _decided(self, before: Decision, decision: Decision) -> None:
        problems = self._world.problems
        if decision.step != before.step:
            self._moved_at = self._stepped_at = self._world.now
        if decision.step > before.step and self._change.is_agreed:
            self._steps_since_consent += 1
        if any(change.values for change in decision.changes):
            self._met.add("change of settings")
            if not self._change.is_agreed:
                problems.append(f"the settings have changed with the consent of only {sorted(self._change.consents)}")
        elif self._steps_since_consent > AGREED_STEPS:
            problems.append(f"a change is not in force {AGREED_STEPS} steps after the labs have agreed on it")

        lost = before.step - decision.step
        if any(change.skipped for change in decision.changes[len(before.changes) :]):
            self._met.add("spike")
        elif any(map(has_gone_back, decision.changes[len(before.changes) :])):
            self._met.add("return by hand")
        elif lost > 0 and not self._killed:
            problems.append(f"a signal has cost steps: the run returns from {before.step} to {decision.step}")
        elif lost > 0 and (saved := self._newest_on_disks(before)) > decision.step:
            problems.append(f"the run returns to {decision.step}, although the labs' disks have step {saved}")
        elif lost > SNAPSHOT_INTERVAL and self._has_common_snapshots:
            problems.append(f"a kill has cost more than the steps since a snapshot: {before.step} to {decision.step}")
        elif lost > 0:
            self._met.add("steps lost to a kill")

    def _newest_on_disks(self, decision: Decision) -> int:
        """Return the newest commit up to a decision of which each stage has a snapshot at some lab; -1 for none."""
        spec = self.spec
        assert spec is not None
        first = spec.checkpoint.first_timeline
        by_stage = []
        for stage in range(spec.layout.stages):
            machines = (machine for name, machine in self._world.machines.items() if name not in self._removed)
            folders = (machine.folder / machine.name / STATES for machine in machines)
            saved = (place for folder in folders for place in SnapshotFolder(folder, stage).saved())
            by_stage.append(
                {commit for line, commit in saved if line == timeline_of(decision.rollbacks, commit, first)}
            )
        return max((commit for commit in set.intersection(*by_stage) if commit <= decision.step), default=-1)

    def check(self) -> None:
        """Raise Violation for the first broken promise."""
        world = self._world
        if self._runs is not None and len(world.runs) > self._runs:
            raise self._broken("the jobs have begun another run, and keep their nodes")
        is_over = self.newest is not None and self.newest.finished
        if is_over and len(self._labs_that_have_ended()) >= 2:
            self._told_at = min(self._told_at, world.now)
        if all(job.state is JobState.RUNNING for job in self._jobs) and not is_over:
            self._complete_at = world.now
        else:
            self._moved_at = world.now
        if world.now > self._moved_at + STALL_S:
            text = f"all jobs have run for {STALL_S:.0f} s without a step"
            raise Stalled(world.seed, text, world.trace or Trace())
        for job in self._jobs:
            if job.state is JobState.RUNNING:
                self._check_running(job)
            elif job.state is JobState.HELD:
                raise Stalled(world.seed, f"the job of {job.name} is held", world.trace or Trace())
            elif job.state is JobState.ENDED:
                self._check_ended(job)

    def _labs_that_have_ended(self) -> set[str]:
        ended = (job for job in self._jobs if job.state is JobState.ENDED and job.name in self.has_seen_end)
        return {job.lab.name for job in ended}

    @property
    def is_end_told(self) -> bool:
        """Whether a job that starts from now on has to learn of the end."""
        return self._told_at < math.inf

    def _check_running(self, job: Job) -> None:
        is_latecomer_there = any(
            other.state is not JobState.ENDED and other.starts_at <= self._told_at for other in self._jobs
        )
        self._alone_at = self._world.now if is_latecomer_there else self._alone_at
        if self._told_at < job.starts_at and self._world.now > max(job.starts_at, self._alone_at) + NOTICE_S:
            raise self._broken(f"the job of {job.name} has started after the end, and keeps its nodes")
        has_seen_end = self.has_seen_end.issuperset(machine.name for machine in job.machines)
        if has_seen_end and self._world.now > max(job.starts_at, self._ended_at, self._alone_at) + NOTICE_S:
            raise self._broken(f"the job of {job.name} keeps its nodes, although it has seen the training end")
        # It may stay through a common start: if it was late, or if that is near.
        bound_s = IDLE_LIMIT_S + (COMMON_START_S if job.is_late else 1.5 * IDLE_LIMIT_S) + NOTICE_S
        if self._world.now > max(job.starts_at, self._complete_at, self._stepped_at) + bound_s:
            raise self._broken(f"the job of {job.name} has idled for more than {bound_s:.0f} s")

    def check_approved(self, job: Job) -> None:
        """Raise Violation if a lab that has approved its founding would be asked again."""
        for machine in job.machines:
            if (notice := machine.notice) is None or is_unconfirmed(machine.folder, notice):
                raise self._broken(f"{machine.name} has to approve twice")

    def _check_ended(self, job: Job) -> None:
        # A lab's word of the end is at the relay once one of its boxes has ended, even if the other has missed it.
        witnesses = {one.lab.name for one in self._jobs if self.has_seen_end & {box.name for box in one.machines}}
        for machine in job.machines:
            code = job.exit_codes.get(machine.name)
            if code != 0 or not (machine.name in self.has_seen_end or len(witnesses) >= 2):
                why = machine.refusal or f"exit code {code}"
                raise self._broken(f"the job of {machine.name} has ended without a signal, and not with the run: {why}")

    def _broken(self, text: str) -> RuleViolation:
        return RuleViolation(self._world.seed, text, self._world.trace or Trace())


def _has_finished(machine: Machine) -> bool:
    return (machine.folder / FINISHED).exists()
