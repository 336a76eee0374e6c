"""The machines of a club, and the product's commands that people type at them."""

from __future__ import annotations

import dataclasses
import io
from collections.abc import Callable, Sequence
from contextlib import ExitStack, redirect_stderr, redirect_stdout
from functools import partial
from typing import Any

from rich.console import Console

from orchestrator.club.folder.club_folder import club_named
from orchestrator.club.host import HostOptions
from orchestrator.club.operate.host_arguments import HostArguments
from orchestrator.club.operate.host_tickets import print_club_tickets
from orchestrator.club.operate.hosted_join import join_hosted
from orchestrator.club.operate.hosting import host_command
from orchestrator.club.people.governance import Governance
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.environment.output.console import PlainConsole
from orchestrator.testing.home import Condition
from orchestrator.tickets.joining.ticket_config import is_renewed
from orchestrator.tickets.operate.join import LaunchMode
from orchestrator.tickets.operate.ticket import TicketOptions
from orchestrator.tickets.ticket import Ticket
from tests.worlds.life.machine import CLUB, Machine
from tests.worlds.life.machine_world import MachineWorld
from tests.worlds.life.page_cache import PageCache
from tests.worlds.life.program import Program
from tests.worlds.life.rule_watch import RuleWatch
from tests.worlds.life.seams import simulated_commands
from tests.worlds.life.system import SimulatedSystem, StartsAgain
from tests.worlds.months.disks import failing_disks
from tests.worlds.months.world import Convicted
from tests.worlds.trace import Trace

REPEAT_S = 5.0
"""A person types her command again this long after it has ended."""
TICKET_DAYS = 7


class _Terminal(io.StringIO):
    """Passes each line that a command prints on."""

    def __init__(self, tell: Callable[[str], None]) -> None:
        super().__init__()
        self._tell = tell

    def write(self, text: str) -> int:
        if text.strip():
            self._tell(text.strip())
        return len(text)


def host_options(**given: Any) -> HostArguments:
    """Return the arguments of a `tessera host` that has only these flags."""
    names = {field.name for field in dataclasses.fields(HostOptions)} & set(given)
    asked = HostOptions(**{name: given.pop(name) for name in names})
    return HostArguments(asked, **given)


class LifeWorld(MachineWorld):
    """It begins without machines. Only one may be open at a time, since it replaces the calendar."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.rules = RuleWatch(self)
        self.system = SimulatedSystem(self)
        self.page_cache = PageCache()
        self._replaced = ExitStack()
        self._replaced.enter_context(simulated_commands(self))
        self._replaced.enter_context(failing_disks(self.full_disks, set(), self.page_cache.synced))

    def close(self) -> None:
        """Also end the commands, and restore what was replaced."""
        for machine in self.machines.values():
            self.switch_off(machine, 0.0)
        super().close()
        self._replaced.close()

    # What people do

    def add(self, name: str) -> Machine:
        """Return a new machine, whose person has no command yet."""
        machine = self.machines[name] = Machine(name, self.folder / name)
        machine.disk.mkdir()
        return machine

    def hosts(self, machine: Machine, settings: Sequence[str], **options: object) -> Callable[[], int]:
        """Return `tessera host` with the shipped club.yaml, these settings, and options such as `continues=True`."""
        given = host_options(
            set=[*settings, f"telemetry.output={machine.disk}/outputs"],
            name=machine.name,
            **{"config": str(RUN_CONFIGS / "club.yaml")} | options,
        )
        return partial(host_command, given, self.console(machine), self.system)

    def joins(self, machine: Machine, host: Machine, settings: Sequence[str] = ()) -> Callable[[], int]:
        """Let the host print a ticket, and return `tessera join` with it."""
        with host.in_use(), redirect_stdout(io.StringIO()) as line, redirect_stderr(io.StringIO()):
            assert print_club_tickets(TicketOptions(CLUB, machine.name, TICKET_DAYS), self.wall())
        own = [*settings, f"telemetry.output={machine.disk}/outputs"]
        return lambda: join_hosted(
            Ticket.decode(line.getvalue(), is_renewed),
            own,
            LaunchMode.HERE,
            "",
            self.console(machine),
            system=self.system,
        )

    def console(self, machine: Machine) -> Console:
        """Return a terminal whose lines go into the trace."""
        return PlainConsole(file=_Terminal(partial(self.tell, machine)), width=1000)

    def type(self, machine: Machine, command: Callable[[], object]) -> None:
        """Let a person type a command now, if her machine is on, and repeat it from now on."""
        machine.command = command
        if self.is_on(machine):
            self.start(machine, command)

    def type_beside(self, machine: Machine, command: Callable[[], object]) -> None:
        """Let a person type a command in a second terminal, if that is free and her participant runs in the first."""
        if len(machine.programs) == 1 and machine.runtime is not None:
            self.start(machine, command)

    def start(self, machine: Machine, command: Callable[[], object]) -> Program:
        """Run a command on a machine, once."""
        program = Program(self.kernel, machine, partial(self._execute, command))
        machine.programs.append(program)
        return program

    @staticmethod
    def _execute(command: Callable[[], object]) -> None:
        while True:
            try:
                command()
                return
            except StartsAgain:
                Program.current().sleep(1.0)
                Program.current().is_restarted = True
                Program.current().restarts += 1

    def approve(self, machine: Machine, code: str) -> bool:
        """Do what `tessera trustee approve --request CODE` does, and return whether anything has that code."""
        notice = machine.notice
        if not self.is_on(machine) or machine.name in self.full_disks or notice is None or not notice.charters:
            return False
        with machine.in_use():
            questions = [one for one in Governance(club_named(CLUB)).questions() if one.code == code]
            for question in questions[:1]:
                try:
                    question.agree()
                    self.tell(machine, f"approves: {question.lines[0]}")
                except ValueError as error:  # the command prints it, and the person tries again
                    machine.refusal = str(error)
                    self.tell(machine, f"cannot approve: {error}")
        return bool(questions)

    def is_on(self, machine: Machine) -> bool:
        """Whether a machine is neither off nor asleep."""
        return self.now >= max(machine.off_until, machine.sleeps_until)

    def switch_off(self, machine: Machine, seconds: float) -> None:
        """End a machine's programs at once. Its person repeats her command after this time."""
        if machine.home is not None:
            self.end_participant(machine.home, Condition.MACHINE_CRASHED)
        while machine.programs:
            machine.programs.pop().kill()
        machine.sleeps_until = 0.0
        machine.off_until = self.now + seconds

    def cut_power(self, machine: Machine, seconds: float) -> None:
        """Like `switch_off`, but the machine also loses what it has not synced."""
        self.switch_off(machine, seconds)
        for path in self.page_cache.lose(machine.disk, self.kernel.rng):
            self.tell(machine, f"loses {path.relative_to(machine.disk)}")

    # What has to hold

    def check(self) -> None:
        """Raise Violation for the first broken invariant, and let people repeat the commands that have ended."""
        for machine in self.machines.values():
            self._look_at_commands(machine)
            home = machine.home
            if home is not None and home.errors:
                raise self.violation(f"{home.name}: {home.errors[0]}")
            decision = home.participant.context.decision if home is not None and home.participant else None
            if decision is not None and (decision.convicted or decision.liars_removed):
                raise Convicted(self.seed, "an honest member was removed for good", self.trace or Trace())
        self.rules.check()
        self.follow_relays()
        if self.problems:
            raise self.violation(self.problems[0])

    def _look_at_commands(self, machine: Machine) -> None:
        for program in [one for one in machine.programs if one.has_ended]:
            machine.programs.remove(program)
            if isinstance(program.error, OSError | ValueError):  # the command line prints these as a sentence
                machine.refusal = str(program.error)
                self.tell(machine, f"its command fails: {program.error}")
            elif program.error is not None:
                raise self.violation(f"the command of {machine.name} raises {program.error!r}") from program.error
            if not (machine.programs or machine.has_scheduler):
                machine.off_until = max(machine.off_until, self.now + REPEAT_S)
        if not (machine.programs or machine.has_scheduler) and self.is_on(machine):
            self.type(machine, machine.command)
