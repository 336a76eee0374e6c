"""Takes labs with a cut for each majority through a story, with the product's commands, and checks the club's promises.

`RunInvariants` compares every step and all weights with one process that was never interrupted, and `RuleWatch` checks
the log and what each lab has had readable.
"""

from __future__ import annotations

import math
import shutil
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

from actors.interface.spec import ParticipantSpec
from actors.participant.storage.state_dir import KEPT
from actors.steps.consensus.decision import Decision
from actors.steps.shared import effects
from checkpoint.catalog import CheckpointState, catalog, checkpoint_ids
from checkpoint.storage.store import Store
from orchestrator.club.folder.stored_state import FINISHED
from orchestrator.club.formats.versions import Version
from orchestrator.club.switching.progress import RunNotes
from orchestrator.club.versions.room import DATA
from orchestrator.testing.home import Home
from orchestrator.trustees.key_folder import local_keys
from tests.integration.switching.returns import Returns
from tests.integration.switching.story import LOST_LAB_WAIT_S, Story, Strike
from tests.worlds.life.audit import why_closed
from tests.worlds.life.labs.founding import RELAY, Founding
from tests.worlds.life.labs.jobs import Job, JobState
from tests.worlds.life.labs.steering import SettingChange
from tests.worlds.life.labs.story import Blow, Lab
from tests.worlds.life.machine import Machine
from tests.worlds.life.world import LifeWorld

STALL_S = 180.0
"""While the same jobs run, and they make a cut, the training reaches another step within this time."""
LONGEST_S = 6000.0
MOST_WITH_DATA = 5
"""The three that `checkpoint.keep_last` keeps, one under way, and one that a lab has yet to tidy."""
MOST_WITHOUT_DATA = 4
"""A waiting lab deletes no data, and the mail brings it the small files of the newest checkpoints besides."""


class Player:
    """Its methods raise Violation."""

    def __init__(self, world: LifeWorld, story: Story) -> None:
        self.world = world
        self.story = story
        self.met: set[str] = set()
        self.jobs = {lab.name: self.add_job(lab) for lab in story.labs}
        self.founding = Founding(world, story.founding)
        self.change = SettingChange(world, story.founding)
        self.step = 0
        """The newest commit of the newest run."""
        self.lost_steps = 0
        self.commits: Counter[int] = Counter()
        """How often each step has been committed."""
        self.trained: list[tuple[frozenset[str], int]] = []
        """The labs and the number of stages of each run that has committed a step."""
        self._strikes = list(story.strikes)
        self._moments: set[str] = set()
        self._run: ParticipantSpec | None = None
        self._decision: Decision | None = None
        """The newest one of the newest run."""
        self._returns = Returns(world, story, self.met, self.strike)
        self._hands_over = story.has_cuts
        """Until the jobs have started with cuts, a notice brings only a snapshot, which no other lab can load."""
        self._may_lose = False
        self._moved_at = 0.0
        self._running: set[str] = set()
        self._relay_down = story.relay_down
        self._relay_back_at = 0.0
        self._restoring: set[str] = set()
        self._has_copies = False
        self._has_lost_node: set[str] = set()
        """The labs whose jobs still run without one of their nodes."""
        world.has_reference = True
        world.watch = self._watch
        self.start_relay(RELAY)

    def add_job(self, lab: Lab) -> Job:
        """Give a lab its machine and its scheduler."""
        first = self.world.add(lab.name)
        first.nodes = lab.boxes
        with_own_command = range(2, lab.boxes + 1) if not self.story.has_cuts else ()
        machines = [first, *(Machine(f"{lab.name}-{number}", first.disk) for number in with_own_command)]
        for machine in machines:
            machine.has_scheduler = True
            machine.has_open_port = False
            machine.clock_off_s = lab.clock_off_s
            self.world.machines[machine.name] = machine
        return Job(self.world, lab, machines, self.met, hosts=lab is self.story.labs[0])

    def start_relay(self, address: str) -> None:
        """Let a relay listen at an address."""
        self.world.hub.relays[address] = partial(self._answering_at_relay, address)

    def _answering_at_relay(self, address: str) -> str:
        """A relay passes a call to the host's participant, or else to whoever has been attached for longest."""
        attached: list[tuple[bool, float, str]] = []
        for machine in self.world.machines.values() if self.world.now >= self._relay_back_at else ():
            homes = (home for home in (machine.home, *machine.further_homes) if home and home.up and home.runtime)
            homes = (home for home in homes if address in (home.spec.mesh.relay, *home.spec.mesh.relays))
            attached += ((home.spec.mesh.has_ticket, home.since, home.peer) for home in homes)
            if address not in machine.relays:
                continue
            if machine.meets_since is not None:
                attached.append((True, machine.meets_since, machine.peer))
            if machine.lobby is not None:
                attached.append((False, 0.0, machine.peer))
        return min(attached, default=(False, 0.0, ""))[2]

    def begin(self) -> None:
        """Found the club, and submit all jobs."""
        self.founding.found()
        for job in self.jobs.values():
            job.submit(job.lab.submits_at)

    def play_until(self, condition: Callable[[], object]) -> None:
        """Let time pass."""
        world = self.world
        while not condition():
            world.kernel.run(world.now + 1.0)
            if world.problems or round(world.now) % 5 == 0 or self._has_ended_command():
                world.check()
            for job in self.jobs.values():
                self._poll(job)
            self.change.poll()
            self._returns.poll(self.step)
            self._disturb()
            self._check_progress()

    def _has_ended_command(self) -> bool:
        return any(program.has_ended for machine in self.world.machines.values() for program in machine.programs)

    def _poll(self, job: Job) -> None:
        machine = job.machines[0]
        for box in job.machines[1:]:
            if not (box.folder.exists() or box.programs):  # the lab's first command has taken its place
                self.met.add("cuts for a lab that had several boxes")
                job.machines = [other for other in job.machines if other is not box]
                del self.world.machines[box.name]
        if job.name in self._restoring and job.state is JobState.QUEUED:
            self._restoring.remove(job.name)
            self.met.add("old folder")
            self.world.tell(machine, "FAULT: its folder is replaced by an old copy")
            shutil.rmtree(machine.folder)
            shutil.copytree(machine.disk / "copy", machine.folder, symlinks=True)
            for path in filter(Path.is_file, machine.folder.rglob("*")):  # or a node failure would lose the copy
                with path.open("rb") as file:
                    self.world.page_cache.synced(file.fileno())
        job.poll()
        if job.state is JobState.HELD or (job.state is JobState.ENDED and not (machine.folder / FINISHED).exists()):
            raise self.world.violation(f"the job of {job.name} has ended before the training: {machine.refusal}")
        if "since no cut has only" in job.awaited:
            self.met.add("a wait of too few labs")
        notice = machine.notice
        if notice is not None and RunNotes.read(machine.folder, notice.number).has_closed:
            self._moments.add("a signature")

    def _disturb(self) -> None:
        world = self.world
        if self.step >= 3 and not self._has_copies and any(strike.restores for strike in self._strikes):
            self._has_copies = True
            for machine in (job.machines[0] for job in self.jobs.values()):
                shutil.copytree(machine.folder, machine.disk / "copy", symlinks=True)
        if self._relay_down is not None and self.step >= self._relay_down[0]:
            self.met.add("relay down")
            world.tell(world.machines[self.story.labs[0].name], "FAULT: the relay is down")
            self._relay_back_at = world.now + self._relay_down[1]
            self._relay_down = None
        while self._strikes:
            moment = self._strikes[0].moment
            is_due = moment in self._moments if isinstance(moment, str) else self.step >= moment
            later = [strike.moment for strike in self._strikes[1:] if isinstance(strike.moment, int)]
            if not is_due and not (isinstance(moment, str) and later and self.step >= later[0]):
                break
            strike = self._strikes.pop(0)
            if is_due:
                world.kernel.after(strike.delay_s, self.strike, strike)
        self._moments.clear()

    def strike(self, strike: Strike) -> None:
        """Take a lab's job away."""
        if strike.is_of_one_node and self.jobs[strike.lab].lose_node(strike.away_s):
            self._may_lose = True
            self._has_lost_node.add(strike.lab)
        elif self.jobs[strike.lab].strike(strike.blow, strike.away_s):
            self.met.add(f"{strike.blow} at {strike.moment if isinstance(strike.moment, str) else 'a step'}")
            if isinstance(strike.moment, str):
                self.met.add(f"a blow at {strike.moment}")
            self._may_lose |= strike.blow is not Blow.PREEMPTION or not self._hands_over
            if strike.restores and self._has_copies:
                self._restoring.add(strike.lab)
                self._may_lose = True

    def leave(self, lab: str) -> None:
        """Cancel a lab's job for good."""
        job = self.jobs[lab]
        self.strike(Strike(lab, 0, away_s=math.inf))
        self.play_until(lambda: job.state in (JobState.QUEUED, JobState.ENDED))
        job.starts_at = math.inf

    def _watch(self, home: Home, effect: effects.Effect) -> None:
        assert home.participant is not None
        spec = home.spec
        decision = home.participant.context.decision
        first = spec.checkpoint.first_timeline
        self._hands_over |= spec.mesh.hands_over
        if len(set(spec.mesh.nodes)) > 1:
            self.met.add("several nodes")
        if home.participant.context.process.is_interrupted:
            self._moments.add("a hand-over")
        if self._run is None or first > self._run.checkpoint.first_timeline:
            self._begun(spec)
        assert self._run is not None
        if first < self._run.checkpoint.first_timeline:
            if isinstance(effect, effects.ApplyUpdate):
                self.world.problems.append(f"{home.name} trains in an earlier cut, although a later one has begun")
            return
        if decision.slot > (self._decision.slot if self._decision else 0):
            self._reached(decision.step, is_meant=self._returns.explains(spec, decision, self._decision))
            self._decision = decision
            if decision.record is not None and decision.record.tokens:
                self.commits[decision.record.step] += 1
                labs = frozenset(member.name.partition("-")[0] for member in decision.members)
                if decision.record.step == spec.checkpoint.first_commit and not decision.rollbacks:
                    self.trained.append((labs, spec.layout.stages))
                    if self.story.labs[0].name not in labs:
                        self.met.add("a cut without the host")

    def _begun(self, spec: ParticipantSpec) -> None:
        if self._run is not None:
            self._moments.add("a new run")
            self.met.add("a switch")
        if spec.checkpoint.is_restart:
            self.met.add("a switch before the first checkpoint")
        self._run = spec
        self._decision = None
        self._reached(spec.checkpoint.first_commit, is_meant=self._returns.explains_start(spec))

    def _reached(self, step: int, *, is_meant: bool) -> None:
        """`is_meant` says whether a spike or the trustees account for a return to this step."""
        self.lost_steps += max(0, self.step - step)
        if step < self.step and not is_meant:
            self.met.add("steps lost to a kill")
            if not self._may_lose:
                self.world.problems.append(f"a notice has cost steps: the training returns from {self.step} to {step}")
        elif step > self.step + 1:
            self.world.problems.append(f"the training leaps from step {self.step} to {step}")
        elif step > self.step and all(job.state is JobState.RUNNING for job in self.jobs.values()):
            self._may_lose = bool(self._has_lost_node)
        self._moved_at = self.world.now if step != self.step else self._moved_at
        self.step = step

    def _check_progress(self) -> None:
        world = self.world
        running = {name for name, job in self.jobs.items() if job.state is JobState.RUNNING}
        self._has_lost_node &= running
        running -= self._has_lost_node
        is_hindered = world.now < self._relay_back_at or self.is_finished
        if running != self._running or is_hindered or not self._can_train(running):
            self._running = running
            self._moved_at = world.now
        if world.now > self._moved_at + STALL_S + LOST_LAB_WAIT_S * self._may_lose:
            raise world.violation(f"{sorted(running)} have had their cards for {STALL_S:.0f} s without a step")
        if world.now > LONGEST_S:
            raise world.violation(f"the training has not ended after {LONGEST_S:.0f} s")

    def _can_train(self, running: set[str]) -> bool:
        states = filter(None, (machine.state for machine in self.world.machines.values()))
        state = max(states, key=lambda one: one.entry, default=None)
        notice = self.world.machines[self.story.labs[0].name].notice
        assert notice is not None
        plan = state.labs if state else notice.labs
        assert plan is not None
        may_switch = state is not None or self.story.labs[0].name in running  # the host lets the log begin
        cuts = plan.cuts if may_switch and plan.cuts else [notice]
        return any({one.name.partition("-")[0] for one in cut.founders} <= running for cut in cuts)

    @property
    def is_finished(self) -> bool:
        """Whether some lab has seen the training end."""
        return any((machine.folder / FINISHED).exists() for machine in self.world.machines.values())

    def is_over(self) -> bool:
        """Whether the training has ended, and no job has cards. One that is queued then is cancelled by its lab."""
        return self.is_finished and all(job.state in (JobState.ENDED, JobState.QUEUED) for job in self.jobs.values())

    def _keeps_too_many(self, store: Store) -> bool:
        chosen = self._returns.agreed()
        kept = [id for id in checkpoint_ids(store) if id.commit not in chosen]
        with_data = [id for id in kept if any(path.endswith(DATA) for path in store.files(id.folder))]
        return len(with_data) > MOST_WITH_DATA or len(kept) - len(with_data) > MOST_WITHOUT_DATA

    def check_end(self) -> None:
        """Every step is committed, the labs' keys open the last checkpoint, and each lab keeps only the usual few."""
        world = self.world
        world.check()
        steps = next(reversed(world.runs.values()))[1].last_step
        self._returns.check_end(steps)
        keys = []
        manifests = []
        for machine in world.machines.values():
            with machine.in_use():
                keys += [stored.key for stored in local_keys()]
            manifests += [one.manifest for one in catalog(machine.store) if one.state is CheckpointState.GOOD]
            if self._keeps_too_many(machine.store):
                raise world.violation(f"{machine.name} keeps {[id.folder for id in checkpoint_ids(machine.store)]}")
        last = max(filter(None, manifests), key=lambda manifest: manifest.id)
        if last.id.commit != steps or set(self.commits) != set(range(steps)):
            raise world.violation(f"the last checkpoint is {last.id.folder}, and {len(self.commits)} steps are there")
        own, *others = (machine.folder / KEPT / last.id.folder for machine in world.machines.values())
        for folder in filter(lambda folder: folder.is_dir(), others):  # as labs send their files for an export
            shutil.copytree(folder, own, dirs_exist_ok=True)
        version = Version(1, checkpoint=last.id.folder, manifest=last.digest)
        for stage in range(len(last.stages)):
            if problem := why_closed(world, version, stage, keys):
                raise world.violation(f"the last checkpoint is lost: {problem}")
