"""Takes labs from their first mail to the last checkpoint, while their schedulers give and take their nodes."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from actors.interface.spec import ParticipantSpec
from actors.participant.storage.state_dir import KEPT
from checkpoint.catalog import CheckpointState, catalog, checkpoint_ids
from checkpoint.kept import wish_for
from orchestrator.club.formats.versions import Version
from orchestrator.trustees.key_folder import local_keys
from tests.worlds.life.audit import why_closed
from tests.worlds.life.labs.contract import Contract
from tests.worlds.life.labs.founding import RELAY, Founding
from tests.worlds.life.labs.jobs import Job, JobState
from tests.worlds.life.labs.steering import SettingChange
from tests.worlds.life.labs.story import (
    COMMON_START_S,
    FURTHER_RATE,
    FURTHER_STEPS,
    IDLE_LIMIT_S,
    SPIKE_STEP,
    Blow,
    Incident,
    Lab,
    LabsStory,
)
from tests.worlds.life.machine import CLUB, Machine
from tests.worlds.life.world import LifeWorld
from tests.worlds.months.world import ModelLost, Stalled
from tests.worlds.strangers.tokens import OpenNumberedTokens
from tests.worlds.trace import Trace

POLL_S = 1.0
CHECK_S = 5.0
"""The time between two checks of the club's log and of the shares, which read files."""
LONGEST_S = 30 * COMMON_START_S
"""The training has to end within this time."""


class LabsPlayer:
    """Its methods raise Violation.

    Args:
        world: without machines.
        story: what happens.
    """

    def __init__(self, world: LifeWorld, story: LabsStory) -> None:
        self.world = world
        self.story = story
        self.met: set[str] = set()
        """Those of `OCCURRENCES` that have occurred."""
        self.jobs = [job for lab in story.labs for job in self._jobs_of(lab)]
        self.founding = Founding(world, story)
        self._change = SettingChange(world, story)
        self.contract = Contract(world, self.jobs, self._change, self.met, story)
        self._incidents = list(story.incidents)
        self._checked_at = 0.0
        self._is_continuing = False
        self._steps = self._played()
        world.has_reference = True
        world.hub.relays[RELAY] = self._answering_at_relay
        if story.replicas > 1:
            self.met.add("two replicas")
        if story.has_spike:
            world.tokens = _tokens_with_spike

    def _jobs_of(self, lab: Lab) -> list[Job]:
        world = self.world
        first = world.add(lab.name)
        machines = [first, *(Machine(f"{lab.name}-{number}", first.disk) for number in range(2, lab.boxes + 1))]
        for machine in machines:
            machine.has_scheduler = True
            machine.has_open_port = False
            machine.clock_off_s = lab.clock_off_s
            world.machines[machine.name] = machine
            world.speeds[machine.name] = lab.speed
        if lab.boxes > 1:
            self.met.add("two boxes")
        is_host = lab is self.story.labs[0]
        groups = [machines] if lab.has_one_job else [[machine] for machine in machines]
        return [Job(world, lab, group, self.met, hosts=is_host and group[0] is first) for group in groups]

    def _answering_at_relay(self) -> str:
        """A relay passes a call to the host, or else to the member who has been attached for the longest time."""
        if (first_box := self.jobs[0].machines[0]).lobby is not None:
            return first_box.peer
        attached = [machine.home for machine in self.world.machines.values() if machine.runtime and machine.home]
        host = self.story.labs[0].name
        first = min(attached, key=lambda home: (home.name != host, home.since), default=None)
        return first.peer if first else ""

    def play(self) -> None:
        """Found the club, train to the end, and open the model."""
        for _ in self.steps():
            pass

    def steps(self) -> Iterator[None]:
        """Return `play` as an iterator that pauses after each poll. Every call returns the same one."""
        return self._steps

    def _played(self) -> Iterator[None]:
        world = self.world
        self.founding.found()
        if self.story.repeats:
            self.met.add("repeated founding")
        for job in self.jobs:
            job.submit(job.lab.submits_at)
        yield from self._until_over()
        self._check_steps()
        self._check_model()
        if self.story.opens_export:
            self._open_export()
        if self.story.starts_after_end and self.contract.is_end_told:
            self.met.add("new job after the end")
            for job in self.jobs:
                job.submit_again(world.now + job.lab.submits_at)
            yield from self._until_over()
        if self.story.continues:
            yield from self._continue()

    def _until_over(self) -> Iterator[None]:
        world = self.world
        until = world.now + LONGEST_S
        while not self._is_over():
            self._poll()
            yield
            if world.now > until:
                text = f"the training has not ended after {LONGEST_S:.0f} s"
                raise Stalled(world.seed, text, world.trace or Trace())
        world.check()

    def _newest_step(self) -> int:
        assert self.contract.newest is not None
        return self.contract.newest.step

    def _open_export(self) -> None:
        """Leave what `tessera export --request` leaves in a guest's folder."""
        machine = self.world.kernel.rng.choice(self.jobs[1:]).machines[0]
        if known := checkpoint_ids(machine.store):
            wish_for(machine.store, max(known))

    def _continue(self) -> Iterator[None]:
        """Train the next version with new jobs, which start in any order."""
        world = self.world
        self.met.add("continuation with an open export" if self.story.opens_export else "continuation")
        last_step = self._newest_step()
        self._is_continuing = True
        world.has_reference = False
        self._change = SettingChange(world, replace(self.story, change=""))
        self.contract = Contract(world, self.jobs, self._change, self.met, self.story)
        self._incidents = [replace(incident, step=0) for incident in self.story.incidents[-1:]]
        settings = []
        if self.story.changes_continuation:
            settings.append(f"optimizer.lr={FURTHER_RATE}")
            self.founding.forget_approvals()
        for job in self.jobs:
            job.submit_again(world.now + job.lab.submits_at, continues=True, settings=settings)
        yield from self._until_over()
        if self._newest_step() != last_step + FURTHER_STEPS:
            raise world.violation(f"the labs have continued from step {last_step} to {self._newest_step()}")
        self._check_model()

    def _poll(self) -> None:
        world = self.world
        world.kernel.run(world.now + POLL_S)
        has_ended = any(program.has_ended for machine in world.machines.values() for program in machine.programs)
        if has_ended or world.problems or world.now >= self._checked_at + CHECK_S:
            self._checked_at = world.now
            world.check()
        for job in self.jobs:
            self._poll_job(job)
        self.contract.check()
        self._change_minds()
        self._change.poll()
        self._plan_incidents()

    def _change_minds(self) -> None:
        story = self.story
        newest = self.contract.newest
        if self._is_continuing:
            self._approve_changed_continuation()
            return
        if newest is None or newest.step <= 0:
            self._approve_changed_founding()
            return
        if unasked := [lab.name for lab in story.labs if not self.founding.has_approved(lab)]:
            raise self.world.violation(f"the run trains without the approval of {', '.join(unasked)}")
        if newest.finished:
            return
        if any(incident.loses_home for incident in story.incidents):
            self._back_up_keys()
        if story.votes_without_jobs and all(job.state is JobState.QUEUED for job in self.jobs):
            self._change.begin()
        if self._change.has_voted_without_jobs:
            self.met.add("vote while no job runs")
        for job in self.jobs if story.follows_advice else ():
            if advised := re.search(rf" set {CLUB} (\S+)`", job.awaited):
                self._change.begin(advised[1])
        if story.follows_advice and "return by hand" in self.met:
            self.met.add("steps given up on advice")
        if story.types_setting and "setting at the host's command" not in self.met and newest.step >= 3:
            self.met.add("setting at the host's command")
            self.founding.type_setting()

    def _approve_changed_founding(self) -> None:
        """The labs submit with the founding that they know. Each approves the new one after its job has waited."""
        founded = self.jobs[0].machines[0].notice
        for job in self.jobs if self.story.changes_founding else ():
            boxes = [machine for other in self.jobs if other.lab is job.lab for machine in other.machines]
            # A job that runs with the old founding would have to be cancelled first.
            is_free = all(machine.notice == founded or not machine.programs for machine in boxes)
            has_waited = job.fruitless_starts > 0 and (
                job.state is JobState.QUEUED or self.world.now > job.starts_at + IDLE_LIMIT_S / 2
            )
            if has_waited and is_free and not self.founding.has_approved(job.lab):
                self.met.add("changed founding")
                self.founding.approve(job.lab)

    def _approve_changed_continuation(self) -> None:
        """A lab approves once the jobs of all its boxes have asked for that. Until then, none may train."""
        for lab in (lab for lab in self.story.labs if not self.founding.has_approved(lab)):
            jobs = [job for job in self.jobs if job.lab is lab]
            runtimes = [machine.runtime for job in jobs for machine in job.machines if machine.runtime]
            if any(runtime.spec.optimizer.lr == FURTHER_RATE for runtime in runtimes):
                raise self.world.violation(f"{lab.name} trains on with a learning rate that it has not approved")
            if all(f"`tessera join --approve {CLUB}`" in job.awaited for job in jobs):
                self.met.add("changed continuation")
                self.founding.approve_heard(lab)

    def _back_up_keys(self) -> None:
        """Each lab does so once, when it has seen the training begin."""
        for machine in (job.machines[0] for job in self.jobs):
            if not machine.backups and machine.state is not None:
                machine.back_up(keys_only=True)

    def _poll_job(self, job: Job) -> None:
        was_queued = job.state is JobState.QUEUED
        job.poll()
        has_approved = self.founding.has_approved(job.lab)
        if job.state is JobState.ENDED and all(machine.home is None for machine in job.machines):
            self._approve_late(job)
        elif was_queued and job.state is JobState.RUNNING and has_approved:
            self.contract.check_approved(job)
            if self.contract.has_seen_end.issuperset(machine.name for machine in job.machines):
                self.met.add("job after the end")

    def _approve_late(self, job: Job) -> None:
        """A job before the approval has to end with a sentence that says so."""
        if job.lab.approves_late and all("--approve" in machine.refusal for machine in job.machines):
            self.met.add("job before the approval")
            self.founding.approve(job.lab)
            job.submit(self.world.now)

    def _plan_incidents(self) -> None:
        newest = self.contract.newest
        if not self.world.runs:
            return
        for incident in [one for one in self._incidents if one.step <= (newest.step if newest else 0)]:
            self._incidents.remove(incident)
            self.world.kernel.after(incident.delay_s, self._strike, incident)

    def _strike(self, incident: Incident) -> None:
        jobs = self.jobs if incident.who is None else [self.jobs[incident.who % len(self.jobs)]]
        if incident.strikes_replica:
            jobs = [job for job in self.jobs if job not in jobs and self.stage_of(job) == self.stage_of(jobs[0])]
        struck = []
        for job in jobs:
            job.purges_snapshots |= incident.purges_snapshots
            job.loses_home = incident.loses_home
            if job.strike(incident.blow, incident.away_s):
                struck.append(job)
            else:
                job.purges_snapshots = False
        if len(struck) == len(self.jobs):
            self.met.add(f"{incident.blow} of all")
        elif struck:
            self.met.add(f"{incident.blow} of {'the host' if struck[0] is self.jobs[0] else 'a guest'}")
        if incident.blow is not Blow.PREEMPTION or incident.purges_snapshots:
            for machine in (machine for job in struck for machine in job.machines):
                self.contract.killed(machine)

    def stage_of(self, job: Job) -> int:
        """Return the stage that the founding has given a job's first box."""
        notice = self.jobs[0].machines[0].notice
        assert notice is not None
        return next(founder.stage for founder in notice.founders if founder.name == job.name)

    def _is_over(self) -> bool:
        """Whether all jobs have ended. One that has missed the end is cancelled by its lab, if nobody could tell it."""
        if self.contract.newest is None or not self.contract.newest.finished:
            return False
        remaining = [job for job in self.jobs if job.state is not JobState.ENDED]
        for job in remaining:
            has_missed_it = not self.contract.has_seen_end.issuperset(machine.name for machine in job.machines)
            if self.contract.is_end_told or not (
                has_missed_it and job.state is JobState.QUEUED and job.fruitless_starts
            ):
                return False
        if any(job.name not in self.contract.has_seen_end for job in self.jobs):
            self.met.add("missed end")
        return True

    def _check_steps(self) -> None:
        assert self.contract.spec is not None
        _, invariants = self.world.runs[self.contract.spec.config_hash]
        if missing := invariants.missing():
            raise self.world.violation(f"steps {missing} were never committed")

    def _check_model(self) -> None:
        """The labs' keys open each stage of the last checkpoint from their folders."""
        world = self.world
        last_step = self._newest_step()
        keys = []
        manifests = []
        for machine in world.machines.values():
            with machine.in_use():
                keys += [stored.key for stored in local_keys()]
            good = (entry.manifest for entry in catalog(machine.store) if entry.state is CheckpointState.GOOD)
            manifests += [(manifest, machine) for manifest in good if manifest and manifest.id.commit == last_step]
        problem = "no lab has its manifest"
        if manifests:
            last, asking = max(manifests, key=lambda found: found[0].id)
            version = Version(1, checkpoint=last.id.folder, manifest=last.digest)
            self._send_folders(last.id.folder, asking)
            problems = (why_closed(world, version, stage, keys) for stage in range(self.story.stages))
            problem = next(filter(None, problems), "")
        if problem:
            raise ModelLost(world.seed, f"the last checkpoint is lost: {problem}", world.trace or Trace())

    def _send_folders(self, checkpoint: str, asking: Machine) -> None:
        """Copy the labs' files to one that has seen the end, as for an export. Replicas each write a part."""
        own = asking.folder / KEPT / checkpoint
        for folder in (machine.folder / KEPT / checkpoint for machine in self.world.machines.values()):
            if folder != own and folder.is_dir():
                shutil.copytree(folder, own, dirs_exist_ok=True, copy_function=_copy_if_missing)


def _copy_if_missing(source: str, target: str) -> None:
    if not Path(target).exists():
        shutil.copy(source, target)


def _tokens_with_spike(spec: ParticipantSpec) -> OpenNumberedTokens:
    """Return rows of a few tokens, which the tiny model learns at once. Those of one step have other tokens."""
    samples = spec.train.num_microbatches * spec.train.microbatch_size
    few_tokens = replace(spec, model=replace(spec.model, vocab_size=4))
    return OpenNumberedTokens(few_tokens, range(SPIKE_STEP * samples, (SPIKE_STEP + 1) * samples))
