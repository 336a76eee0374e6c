"""The strangers' world with the real door and the real `tessera join`, in virtual time.

    python -m benchmarks.open.door_world [--seeds N] [--first K] [--jobs J]

Each stranger types her line once. Her command queues at a `DoorService`, and its tickets start participants of an
`OpenWorld`. Each seed draws deaths of the driver, resumes, power cuts, pauses, a stranger who leaves and comes back
without arguments, and a ban. In the end, everybody who is not banned has to compute.
"""

from __future__ import annotations

import contextlib
import io
import os
import random
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

from rich.console import Console

from actors.interface.config import MeshConfig
from actors.interface.status import MeshStatus, RunPhase
from actors.limits.allowance import LEAVE, LEFT_FOR_LIMIT, PAUSE
from actors.participant.storage.state_dir import joined_folder, owner_folder
from actors.shards.memory_fit import FreeMemory
from actors.steps.consensus.contributors import MachineName, public_name
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, Owner
from orchestrator.club.folder.remembered import remembered_join
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.open_run.admission.files import OwnerFiles
from orchestrator.open_run.admission.line import PublicLine
from orchestrator.open_run.admission.messages import read_request
from orchestrator.open_run.admission.service import DoorService
from orchestrator.open_run.contributor.joining import contribute
from orchestrator.open_run.contributor.minimums import Machine
from orchestrator.open_run.contributor.role import ContributorSystem
from orchestrator.run.doctor.greeting import Greeter
from orchestrator.run.ending.errors import EXIT_CODES
from orchestrator.testing.home import DOWN, Home
from orchestrator.testing.kernel import Kernel
from orchestrator.testing.network import Quality
from orchestrator.tickets.joining.background import comes_back
from orchestrator.tickets.joining.clock import Clock
from orchestrator.tickets.joining.role import RunEnded
from orchestrator.tickets.joining.system import Run
from orchestrator.tickets.joining.ticket_config import joining_config
from orchestrator.tickets.operate.join import LaunchMode
from orchestrator.tickets.ticket import Ticket
from tests.worlds.life.driver import ENDS
from tests.worlds.life.program import Program, in_background, sleep
from tests.worlds.life.system import StartsAgain
from tests.worlds.seeds import parser, run_seeds
from tests.worlds.strangers.seeds import open_spec
from tests.worlds.strangers.world import OpenWorld

STATE = "XDG_STATE_HOME"
DOOR = "door.example:7480"
STEPS = 300
"""More than any story reaches."""
COMPUTE_S = 2.0
POLL_S = 5.0
"""The time between two looks of a simulated driver at its participant."""
SETTLE_S = 600.0
UPLINK_MBPS = 20.0


@dataclass(eq=False)
class Person:
    """The lab or a stranger: a state directory, and a terminal with at most one command."""

    name: str
    disk: Path
    sleeps_until: float = 0.0
    program: Program | None = None
    home: Home | None = None
    """Her participant in the present start of the run, once she has had one."""
    terminal: io.StringIO = field(default_factory=io.StringIO)

    @contextlib.contextmanager
    def in_use(self) -> Iterator[None]:
        """Let the product take this disk for the user's while the block lasts."""
        with patch.dict(os.environ, {STATE: str(self.disk)}):
            yield


@dataclass(frozen=True)
class _VirtualClock(Clock):
    kernel: Kernel

    def monotonic(self) -> float:
        return self.kernel.now

    def sleep(self, seconds: float) -> None:
        sleep(seconds)


class _StrangersSystem(ContributorSystem):
    """The machine that a stranger's command is handed; see `ContributorSystem` for its methods."""

    def __init__(self, world: DoorWorld, person: Person) -> None:
        self._world = world
        self._person = person
        self.clock = _VirtualClock(world.kernel)

    @property
    def is_restarted(self) -> bool:
        return Program.current().is_restarted

    def repeating(
        self, work: Callable[[], object], every_s: float, name: str
    ) -> contextlib.AbstractContextManager[None]:
        return in_background(work)

    def check_machine(self, config: RunConfig, console: Console, *, is_guest: bool) -> None:
        """Every machine of the world can take part."""

    def measure(self, config: RunConfig, up_mbps: float) -> Machine:
        return Machine("a simulated card", 100.0, up_mbps, FreeMemory(64 << 30, (), False))

    def ticket_config(self, ticket: Ticket, folder: Path, settings: Sequence[str]) -> RunConfig:
        return joining_config(ticket, folder, settings, listen="memory:1")

    def accepting(self, ticket: Ticket, folder: Path, mesh: MeshConfig) -> list[str]:
        return list(self._world.run.founder_addresses())

    def advertised(
        self, config: RunConfig, settings: Sequence[str], greeter: Greeter, accepting: Sequence[str], console: Console
    ) -> contextlib.AbstractContextManager[RunConfig]:
        return contextlib.nullcontext(config)

    def command(self, folder: Path, config: RunConfig, console: Console) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext()

    def run(self, kind: str, config: RunConfig, console: Console) -> Run:
        return _SimulatedRun(self._world, self._person)

    def ended(self, folder: Path, end: RunEnded, console: Console, *, restarts: bool) -> int:
        if restarts or comes_back(folder, end.outcome, 0.0):
            raise StartsAgain
        return EXIT_CODES[end.outcome]

    def check_block(self, config: RunConfig, folder: Path, allowed: str, console: Console) -> None:
        """The world's model has no custom block."""


class _SimulatedRun:
    """Does what a contributor's driver and the limits of its participant do. It implements `Run`."""

    steps = 0

    def __init__(self, world: DoorWorld, person: Person) -> None:
        self._world = world
        self._person = person
        self._is_stopped = False

    def stop(self) -> None:
        self._is_stopped = True

    def until_ended(self, config: RunConfig) -> RunEnded:
        folder = config.site.folder
        run = self._world.run
        home = self._world.start_participant(self._person, config)
        while not self._is_stopped:
            sleep(POLL_S)
            for duty in Program.current().background:
                duty()
            if run.closed:  # the founders have gone, and nothing tells the participant
                continue
            if home.runtime is None:
                return RunEnded("stopped")
            if (outcome := ENDS.get(home.runtime.phase())) is not None:
                run.crash(home)
                return RunEnded(outcome)
            if (folder / PAUSE).exists() or (folder / LEAVE).exists():
                (folder / LEFT_FOR_LIMIT).touch()
                home.inside(home.runtime.leave, "its person has asked for it")
        if not run.closed:
            raise run.violation(f"the command of {self._person.name} has ended a participant whose ticket is valid")
        return RunEnded("stopped")


class DoorWorld:
    """A lab and its strangers. The commands and the door outlive a start of the run, so they have their own kernel."""

    def __init__(self, seed: int, folder: Path, seats: int) -> None:
        self.kernel = Kernel(seed)
        self._seed = seed
        self._folder = folder
        self._seats = seats
        self.lab = Person("lab", folder / "lab")
        self.strangers: list[Person] = []
        self.timeline = -1
        self.door: DoorService | None = None
        self.run = self._new_run()
        self.start_driver()
        with self.lab.in_use():
            files = OwnerFiles(owner_folder(self.run_id))
            files.doors.write({DOOR: ""})
            self.line = files.line_for(Owner.load(files.folder), self.run_id)

    @property
    def run_id(self) -> str:
        """The id of the run, in all its starts."""
        return self.run.spec.run_id

    def close(self) -> None:
        """End all commands and participants."""
        for person in self.strangers:
            if person.program is not None:
                person.program.kill()
        self.run.close()

    # The lab

    def _new_run(self) -> OpenWorld:
        self.timeline += 1
        store = self._folder / f"store-{self.timeline}"
        store.mkdir()
        spec = open_spec(2, 1, str(store), interval=3, flowing=True, holders=2)
        spec = replace(spec, train=replace(spec.train, steps=STEPS, validate_every=0))
        spec = replace(spec, checkpoint=replace(spec.checkpoint, first_timeline=self.timeline))
        run = OpenWorld(self._seed * 100 + self.timeline, spec, Quality(0.02, 0.0), COMPUTE_S)
        run.may_end = True  # contributors leave
        run.run(1.0)  # its processes start
        return run

    def start_driver(self) -> None:
        """Open a door from the lab's files, as a first or a replaced driver does."""
        settings = [f"run_id={self.run_id}", "layout.stages=2", "layout.replicas=1", "layout.holders=2"]
        settings += ["layout.max_model_share=1", "layout.reserved_stages=[-1]", "model.vocab_size=256"]
        config = load(None, [*settings, "data.source=none", f"public.max_contributors={self._seats}"])
        config = replace(config, checkpoint=replace(config.checkpoint, first_timeline=self.timeline))
        with self.lab.in_use():
            self.door = DoorService(config, self.lab.terminal.write, lambda: self.kernel.now)  # type: ignore[arg-type]
            self.door.begin(config, [home.peer for home in self.run.founders])

    def kill_driver(self) -> None:
        """The door loses what it has not saved, and the participants go on."""
        self.door = None

    def resume(self) -> None:
        """The lab loses power, and starts the run again with other founders."""
        self.run.close()
        self.run = self._new_run()
        for person in self.strangers:
            person.home = None
        self.start_driver()

    def ban(self, person: Person) -> None:
        """Do what `tessera revoke` does at the owner's site."""
        with self.lab.in_use():
            OwnerFiles(owner_folder(self.run_id)).revoked.add([person.name])

    def status(self) -> MeshStatus:
        """Return what the driver hears from a founder."""
        runtime = self.run.founders[0].runtime
        assert runtime is not None
        return runtime.status()

    # The strangers

    def come(self, name: str) -> Person:
        """Let a new stranger type the public line."""
        person = Person(name, self._folder / name)
        self.strangers.append(person)
        self._type(person, lambda: (self.line.encode(), []))
        return person

    def come_back(self, person: Person) -> None:
        """Let a stranger type `tessera join` without arguments."""
        self._type(person, partial(remembered_join, "", []))

    def _type(self, person: Person, arguments: Callable[[], tuple[str, list[str]]]) -> None:
        console = PlainConsole(file=person.terminal, width=1000)
        system = _StrangersSystem(self, person)

        def command() -> None:
            while True:
                text, settings = arguments()
                line = PublicLine.decode(text)
                try:
                    contribute(line, person.name, "", settings, LaunchMode.HERE, console, "", system, self._exchange)
                    return
                except StartsAgain:
                    Program.current().is_restarted = True

        person.program = Program(self.kernel, person, command)

    def marker(self, person: Person, name: str) -> Path:
        """Return the path of a file such as `PAUSE` in a stranger's folder."""
        with person.in_use():
            return joined_folder(self.run_id, person.name) / name

    def cut_power(self, person: Person) -> None:
        """End a stranger's command and her participant at once."""
        assert person.program is not None
        person.program.kill()
        person.program = None
        if person.home is not None:
            self.run.crash(person.home, machine=True)

    def _exchange(self, address: str, request: bytes, padding: int) -> bytes:
        if self.door is None:
            raise ConnectionRefusedError
        source = Program.current().name
        with self.lab.in_use():
            return self.door._respond(read_request(request[4:]), source, UPLINK_MBPS)[4:]

    def start_participant(self, person: Person, config: RunConfig) -> Home:
        """Start the participant of a config that a command has made from the door's ticket."""
        (name,) = config.site.names
        machine = MachineName.parse(name)
        if machine is None or machine.timeline != self.timeline:
            raise self.run.violation(f"{person.name} starts {name} in timeline {self.timeline}")
        if person.home is not None and person.home.name == name and person.home.condition in DOWN:
            person.home.gone = False
            self.run.restart(person.home)
            return person.home
        crypto = RunCrypto(Identity.load_or_create(config.site.folder / name), self.run_id)
        person.home = self.run.contribute(name, ticket=crypto.ticket(crypto.credential))
        return person.home

    # Time

    def computing(self) -> set[str]:
        """Return the public names of those whose participants are members of the run."""
        seats = self.status().contributors
        up = {home.name for home in self.run.up()}
        return {public_name(seat.name) for seat in seats if seat.is_member and seat.name in up}

    def until(self, condition: Callable[[], bool], seconds: float, what: str = "") -> None:
        """Let time pass until a condition holds. With `what`, raise Violation if it does not in time."""
        deadline = self.kernel.now + seconds
        while not condition() and self.kernel.now < deadline:
            self.run.run(1.0)
            status = self.status()
            if self.door is not None and status.phase != RunPhase.STARTING:
                with self.lab.in_use():
                    self.door.look(status)
            self.kernel.run(self.kernel.now + 1.0)
            self._check_commands()
        if what and not condition():
            terminals = "".join(
                f"\n--- {person.name}\n{person.terminal.getvalue()[-900:]}" for person in self.strangers
            )
            raise self.run.violation(f"waited in vain for {what}{terminals}")

    def _check_commands(self) -> None:
        for person in self.strangers:
            error = person.program.error if person.program is not None else None
            if error is not None and not (isinstance(error, ConfigError) and "has banned" in str(error)):
                raise self.run.violation(f"the command of {person.name} has failed: {error!r}") from error


def _driver_dies(world: DoorWorld, person: Person, rng: random.Random) -> None:
    before = world.computing()
    world.kill_driver()
    world.until(lambda: False, rng.uniform(5.0, 60.0))
    if lost := before - world.computing():
        raise world.run.violation(f"{sorted(lost)} have stopped computing with the driver")
    world.start_driver()


def _resume(world: DoorWorld, person: Person, rng: random.Random) -> None:
    world.resume()


def _power_cut(world: DoorWorld, person: Person, rng: random.Random) -> None:
    world.cut_power(person)
    world.until(lambda: False, rng.uniform(1.0, 40.0))
    world.come_back(person)


def _pause(world: DoorWorld, person: Person, rng: random.Random) -> None:
    world.marker(person, PAUSE).touch()
    world.until(lambda: "it is paused" in person.terminal.getvalue()[-200:], SETTLE_S, f"the pause of {person.name}")
    world.marker(person, PAUSE).unlink()


def _leave(world: DoorWorld, person: Person, rng: random.Random) -> None:
    world.marker(person, LEAVE).touch()
    world.until(lambda: person.program is not None and person.program.has_ended, SETTLE_S, f"{person.name} to leave")
    world.come_back(person)


EVENTS = {event.__name__[1:]: event for event in (_driver_dies, _resume, _power_cut, _pause, _leave)}


def one(seed: int, strangers: int = 3, events: Sequence[str] = ()) -> Counter[str]:
    """Play the story of a seed, with drawn or given `EVENTS`, and return what it has reached. Raises Violation."""
    rng = random.Random(f"door {seed}")
    story = list(events) or rng.choices(list(EVENTS), k=rng.randint(2, 5))
    with tempfile.TemporaryDirectory() as folder, contextlib.closing(DoorWorld(seed, Path(folder), strangers)) as world:
        people = [world.come(f"Home{number}") for number in range(strangers)]
        names = {person.name for person in people}
        world.until(lambda: bool(world.computing()), SETTLE_S, "the first contributor")
        for event in story:
            EVENTS[event](world, rng.choice(people), rng)
            world.until(lambda: False, rng.choice([2.0, 10.0, 40.0]))
        world.until(lambda: world.computing() == names, SETTLE_S, "all contributors")
        banned = rng.choice(people)
        world.ban(banned)
        world.until(lambda: False, 2.0)
        world.resume()
        world.until(lambda: world.computing() == names - {banned.name}, SETTLE_S, "all but the banned one")
        world.until(lambda: banned.program is not None and banned.program.has_ended, SETTLE_S, "the refusal")
        for person in people:
            participants = [path for path in world.marker(person, "").iterdir() if MachineName.parse(path.name)]
            if len(participants) != 1:
                raise world.run.violation(f"{person.name} keeps the folders {participants}")
    return Counter(set(story))


def main() -> int:
    """Run worlds and print how many seeds reached what."""
    return run_seeds(one, parser(__doc__, 20).parse_args())


if __name__ == "__main__":
    sys.exit(main())
