"""A lab's Slurm job: what the scheduler does to it, and what `tessera slurm` does in return."""

from __future__ import annotations

import math
import shutil
from collections.abc import Sequence
from enum import Enum, auto
from functools import partial

from actors.interface.config import MeshConfig
from actors.interface.spec import STATES
from actors.interface.status import MeshStatus
from actors.participant.storage.state_dir import state_folder
from orchestrator.club import runner
from orchestrator.club.backup import restore_backup
from orchestrator.club.folder.lab_seats import idle_before_run
from orchestrator.club.folder.remembered import hosting_labs_folder, remembered_join
from orchestrator.club.operate.host_arguments import arguments_in
from orchestrator.club.operate.hosting import host_command
from orchestrator.planning.lab_jobs import SHIPPED_NOTICE_S
from orchestrator.run.local.shared_home import Place
from orchestrator.slurm.common_start import Hold, IdleRule, Requeue, Wait
from orchestrator.slurm.idle_watch import IdleState
from orchestrator.telemetry.format.states import ABSENT
from orchestrator.telemetry.incidents.waiting import awaited_members
from orchestrator.testing.home import Condition
from orchestrator.tickets.joining.ticket_config import is_renewed
from orchestrator.tickets.ticket import Ticket
from tests.worlds.life.labs.story import FURTHER_STEPS, IDLE_LIMIT_S, Blow, Lab
from tests.worlds.life.machine import CLUB, Machine
from tests.worlds.life.world import LifeWorld, host_options

KILL_WAIT_S = 30.0
"""Slurm's default time between SIGTERM and SIGKILL."""
NODE_WATCH_S = 60.0
"""The longest time until `NodeWatch` hears from Ray that a node is dead."""


class JobState(Enum):
    """Where a job is."""

    QUEUED = auto()
    RUNNING = auto()
    SIGNALLED = auto()
    """It saves, and goes back into the queue."""
    HELD = auto()
    ENDED = auto()
    """Its commands have ended by themselves, so it is not requeued."""


class Job:
    """One `sbatch`, with all its attempts. Each attempt runs on other nodes. The caller polls it every second or two.

    Args:
        world: in which it runs.
        lab: whose scheduler has it.
        machines: the seats that its nodes take.
        met: gets the names of what has occurred.
        hosts: whether its first node runs `tessera host`.
    """

    def __init__(self, world: LifeWorld, lab: Lab, machines: Sequence[Machine], met: set[str], *, hosts: bool) -> None:
        self.lab = lab
        self.machines = machines
        self.hosts = hosts
        self.name = machines[0].name
        self.state = JobState.QUEUED
        self.starts_at = math.inf
        """The start of its next attempt while it is queued, and else that of its last one."""
        self.is_late = False
        """Whether its queue has kept this attempt for long."""
        self.exit_codes: dict[str, int] = {}
        """Of the commands of this attempt that have returned, by their seats."""
        self.fruitless_starts = 0
        self.relay = ""
        """The `--relay` in its line if it runs `tessera host`, and else the `--address`."""
        self.purges_snapshots = False
        """Whether its scratch disk loses the snapshots when this attempt has ended."""
        self.loses_home = False
        """Whether its whole state directory is lost with them."""
        self._world = world
        self._met = met
        self._queued_s = 0.0
        self._queues_s: list[float] = []
        """How long each attempt since the last `sbatch` was queued."""
        self._rules: dict[str, IdleRule] = {}
        """The newest one of each seat since the last `sbatch`."""
        self._made_for: dict[str, tuple[float, ...]] = {}
        """The command's restarts and the limits for which each seat's rule was made, if that was in this attempt."""
        self._signalled_at = math.inf
        self._begin = 0.0
        """The world's time before which the next attempt is not eligible."""
        self._is_held = False
        self._requeues = 0
        self._submissions = 1
        self._continues = False
        self._settings: Sequence[str] = ()
        self.awaited = ""
        """What its log has last said that it waits for; empty while it does not wait."""

    def submit(self, at: float) -> None:
        """Queue an attempt that is eligible from a time on."""
        self._queued_s = self._world.kernel.rng.uniform(1.0, self.lab.queue_s)
        self.state = JobState.QUEUED
        self.starts_at = max(at, self._world.now) + self._queued_s

    def submit_again(self, at: float, *, continues: bool = False, settings: Sequence[str] = ()) -> None:
        """Run `sbatch` once more, with `--continue` or without. An attempt that is queued is cancelled.

        Only the host's command gets the `settings`.
        """
        self._settings = settings
        self._submissions += 1
        self._requeues = 0
        self._begin = 0.0
        self.fruitless_starts = 0
        self._queues_s = []
        self._rules = {}
        self._continues = continues
        self.submit(at)

    def poll(self) -> None:
        """Do what is due. Raises Violation if a signalled job needs longer than Slurm waits."""
        world = self._world
        has_ended = all(program.has_ended for machine in self.machines for program in machine.programs)
        if self.state is JobState.QUEUED and world.now >= self.starts_at:
            self._start()
        elif self.state is JobState.RUNNING and has_ended:
            self.state = JobState.ENDED
        elif self.state is JobState.RUNNING and world.now >= self.starts_at + self.lab.time_limit_s:
            self._met.add("time limit")
            self._tell("nears its time limit")
            self._signal()
        elif self.state is JobState.RUNNING:
            self._limit_idling()
        elif self.state is JobState.SIGNALLED and has_ended:
            self._requeue()
        elif self.state is JobState.SIGNALLED and world.now > self._signalled_at + KILL_WAIT_S:
            raise world.violation(f"the job of {self.name} has not ended {KILL_WAIT_S:.0f} s after its signal")

    def strike(self, blow: Blow, away_s: float = 0.0) -> bool:
        """Take the job's nodes away, and return whether it has had any. Slurm requeues it for `away_s` later."""
        is_alive = not all(program.has_ended for machine in self.machines for program in machine.programs)
        if not is_alive or self.state not in (JobState.RUNNING, JobState.SIGNALLED):
            return False
        self._tell(f"FAULT: {blow}")
        self._begin = max(self._begin, self._world.now + away_s)
        if blow is Blow.PREEMPTION:
            self._signal()
            return True
        for machine in self.machines:
            if blow is Blow.KILL and machine.home is not None:
                self._world.end_participant(machine.home)
            self._world.switch_off(machine, 0.0)
            if blow is Blow.NODE_FAILURE:  # the home folder itself is on another machine
                self._world.page_cache.lose(machine.folder, self._world.kernel.rng)
        self._requeue()
        return True

    def lose_node(self, away_s: float = 0.0) -> bool:
        """Let a further node of the job's one command fail, and return whether such a node has had a stage."""
        world = self._world
        homes = [home for home in self.machines[0].further_homes if home.up and home.spec.mesh.nodes]
        if not homes or self.state is not JobState.RUNNING:
            return False
        home = world.kernel.rng.choice(homes)
        self._met.add("a lost node")
        self._tell(f"FAULT: the node of {home.name} fails")
        self._begin = max(self._begin, world.now + away_s)
        world.end_participant(home, Condition.MACHINE_CRASHED)
        world.page_cache.lose(home.folder, world.kernel.rng)
        attempt = self.starts_at

        def requeue() -> None:
            if self.starts_at == attempt:
                self._signal()

        world.kernel.after(world.kernel.rng.uniform(1.0, NODE_WATCH_S), requeue)
        return True

    def _start(self) -> None:
        world = self._world
        self.state = JobState.RUNNING
        self.starts_at = world.now
        self.is_late = self._queued_s > IDLE_LIMIT_S / 2
        self.exit_codes = {}
        self._made_for = {}
        self._queues_s.append(self._queued_s)
        self.fruitless_starts += 1
        self._tell(f"starts after {self._queued_s:.0f} s in its queue")
        if self.is_late:
            self._met.add("late job")
        for machine in self.machines:
            machine.refusal = ""
            machine.job_ends_at = world.now + self.lab.time_limit_s + SHIPPED_NOTICE_S
            machine.job = Place(machine.name, job=f"{self.name} {self._submissions}", requeues=str(self._requeues))
            if machine.peer:
                world.hub.move(machine.peer)
            world.start(machine, partial(self._command, machine))

    def _command(self, machine: Machine) -> None:
        world = self._world
        console = world.console(machine)
        box = f"{CLUB}/{machine.name}" if machine.folder.exists() else CLUB  # cuts leave a lab one folder
        moved = [f'mesh.contacts=["{self.relay}"]'] if self.relay else []
        if self.hosts and machine is self.machines[0]:
            further = [f"train.steps={FURTHER_STEPS}", *self._settings] if self._continues else []
            options = host_options(continues=self._continues, set=further, relay=self.relay)
            code = host_command(options, console, world.system)
        elif (folder := hosting_labs_folder(box)) is not None:
            code = host_command(arguments_in(folder, moved, continues=self._continues), console, world.system)
        else:
            ticket, settings = remembered_join(box, moved)
            code = runner.join(
                Ticket.decode(ticket, is_renewed), settings, console, world.system, continues=self._continues
            )
        self.exit_codes[machine.name] = code

    def _signal(self) -> None:
        if self.state is JobState.RUNNING:
            self.state = JobState.SIGNALLED
            self._signalled_at = self._world.now
            for machine in self.machines:
                for program in machine.programs:
                    program.terminate()

    def _requeue(self) -> None:
        self._requeues += 1
        if self.purges_snapshots:
            self.purges_snapshots = False
            self._met.add("purged snapshots")
            self._tell("FAULT: its snapshots are purged")
            for machine in self.machines:
                shutil.rmtree(machine.folder / machine.name / STATES, ignore_errors=True)
            if self.loses_home and self.machines[0].backups:
                self._restore(self.machines[0])
        self.loses_home = False
        if self._is_held:
            self.state = JobState.HELD
        else:
            self.submit(self._begin)

    def _restore(self, machine: Machine) -> None:
        self._met.add("return from the keys")
        self._tell("FAULT: its state directory is lost, and is restored from a backup of the keys")
        with machine.in_use():
            shutil.rmtree(state_folder())
            restore_backup(machine.backups[-1])
        for _, invariants in self._world.runs.values():
            invariants.not_saved(machine.peer)  # its vote is older than what it has sent

    def _limit_idling(self) -> None:
        """Do what `IdleWatch` does on each node."""
        world = self._world
        now = world.wall() + self.lab.clock_off_s
        for machine in self.machines:
            if machine.name in self.exit_codes or not machine.programs:
                continue
            state = _idle_state(machine)
            if not state.mesh.idle_limit_s:
                continue
            self.awaited = state.awaited
            status = machine.runtime.status() if state.awaited and machine.runtime else None
            if status is not None and _has_stale_replica(status):
                self._met.add("wait for a disk")
            if state.has_stepped:
                self.fruitless_starts = 0
            for effect in self._rule(machine, state.mesh).handle(now, state.awaited, has_stepped=state.has_stepped):
                match effect:
                    case Wait(awaited, until):
                        self._tell(f"keeps its nodes for {until - now:.0f} s: {awaited}")
                    case Requeue(awaited, begin):
                        self._tell(f"requeues for the common start in {begin - now:.0f} s: {awaited}")
                        self._met.add("common start")
                        self._begin = world.now + begin - now
                        self._signal()
                    case Hold(awaited):
                        self._tell(f"is held: {awaited}")
                        self._is_held = True
                        self._signal()

    def _rule(self, machine: Machine, mesh: MeshConfig) -> IdleRule:
        """Return that of a seat's process. A new one gets what `attempts.py` keeps of the earlier ones."""
        name = machine.name
        inputs = machine.programs[0].restarts, mesh.idle_limit_s, mesh.max_idle_s, mesh.common_start_s
        if inputs != self._made_for.get(name):
            before = self._rules.get(name) or IdleRule(mesh)
            self._rules[name] = IdleRule(
                mesh,
                queued_s=self._queued_s,
                fruitless_starts=max(0, self.fruitless_starts - 1),
                recent_queues_s=self._queues_s,
                idle_since=before.idle_since if name in self._made_for else math.inf,
                stalled_since=before.stalled_since,
            )
            self._made_for[name] = inputs
        return self._rules[name]

    def _tell(self, text: str) -> None:
        self._world.tell(self.machines[0], f"JOB {text}")


def _idle_state(machine: Machine) -> IdleState:
    if (runtime := machine.runtime) is None:
        return idle_before_run(machine.folder, MeshConfig())
    has_advanced = len({record.slot for record in runtime.log.records}) > 1
    return IdleState(runtime.spec.mesh, awaited_members(runtime.status()), has_stepped=has_advanced)


def _has_stale_replica(status: MeshStatus) -> bool:
    """Whether the run waits for a lab although another one with that stage is here."""
    disks = status.awaited.disks if status.awaited else {}
    here = (member for member in status.participants if member.state not in ABSENT)
    return any(member.stage in disks and member.name not in disks[member.stage] for member in here)
