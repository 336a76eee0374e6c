"""What the commands of a club get in place of clocks, random keys, sockets, signals, threads and Ray."""

from __future__ import annotations

import os
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import datetime, tzinfo
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self
from unittest.mock import patch

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey

from actors.limits.config import LimitsConfig
from checkpoint.sealing.keys import PublicKey
from checkpoint.storage.store import FileInfo, Store
from orchestrator.hosting.duties import Duties
from orchestrator.hosting.folder.club_folder import ClubFolder
from orchestrator.hosting.formats.notice import Notice
from orchestrator.hosting.life.driver import LifeDriver
from orchestrator.hosting.life.events import Event
from orchestrator.hosting.network.lobby import LobbyPort
from orchestrator.hosting.people.take_over import take_over
from orchestrator.joining.background import Waiting
from orchestrator.planning.offers import Offer
from orchestrator.simulation.life.driver import SimulatedDriver, Watcher
from orchestrator.simulation.life.machine import STATE, Machine
from orchestrator.simulation.life.machine_world import MachineWorld
from orchestrator.simulation.life.program import Program, sleep
from orchestrator.simulation.months.sealing import repeatable_sealing
from orchestrator.trustee.service import Trustee

HOST = "orchestrator.cli.joining.host"
GUEST = "orchestrator.cli.joining.hosted_join"
HOSTING = "orchestrator.hosting"
SECURITY = "actors.transport.security"
REPAIR_S = 30.0
"""In place of ten minutes, in which nothing would happen but which would cost more than the rest of a life."""
Replacements = dict[str, object]


class StartsAgain(BaseException):
    """A command replaces its process by a new one."""


class MemoryLobby(LobbyPort):
    """The host's lobby without its socket and its thread."""

    def __init__(self, machine: Machine, *given: Any) -> None:
        super().__init__(*given)
        self._machine = machine
        self._loop.close()

    def __enter__(self) -> Self:
        self._machine.lobby = self
        return self

    def __exit__(self, *error: object) -> None:
        self._machine.lobby = None


class _NoDisplay(nullcontext[Any]):
    """Stands in for a member's page, and for the table of those who wait."""

    def __init__(self, *given: object, **options: object) -> None:
        super().__init__(SimpleNamespace(port=0, show=_nothing))


class _NoThreads:
    """Stands in for a pool of threads. Each call is done at once."""

    def __init__(self, workers: int) -> None:
        self.shutdown = _nothing

    def submit(self, call: Callable[..., object], *given: object) -> Future[object]:
        future: Future[object] = Future()
        future.set_result(call(*given))
        return future


def _nothing(*given: object, **options: object) -> None:
    """Stand in for what only a real machine needs."""


def _start_again() -> None:
    raise StartsAgain


@contextmanager
def _in_background(work: Callable[[], object]) -> Iterator[None]:
    background = Program.current().background
    background.append(work)
    try:
        yield
    finally:
        background.remove(work)


def _watching(driver: LifeDriver, events: Callable[[], Iterable[Event]]) -> Any:
    def tell() -> None:
        for event in events():
            driver.tell(event)

    return _in_background(tell)


def _doing_duties(folder: Path, notice: Notice, say: Callable[[str], None], limits: LimitsConfig) -> Any:
    return _in_background(Duties(ClubFolder(folder, notice), say, limits).look)


def _answering(trustees: Sequence[Trustee]) -> Any:
    return _in_background(lambda: [one.answer_all() for one in trustees])


def _clocks(world: MachineWorld) -> Replacements:
    class Calendar(datetime):
        @classmethod
        def now(cls, tz: tzinfo | None = None) -> Any:
            return datetime.fromtimestamp(world.wall(), tz)

    clock = SimpleNamespace(monotonic=lambda: world.now, time=world.wall, sleep=sleep)
    timed = [f"{HOSTING}.{one}" for one in ("host", "life.driver", "network.lobby", "folder.start")]
    timed += ["actors.participant.checkpoints", "actors.participant.storage.kept_folder"]
    timed += ["orchestrator.cli.joining.ticket"]
    dated = [f"{SECURITY}.{one}" for one in ("identity", "vouchers", "credentials")]
    dated += ["orchestrator.run.participants.tickets", "orchestrator.joining.ticket_config"]
    return {
        **{f"{module}.time": clock for module in timed},
        **{f"{module}.datetime": Calendar for module in dated},
        **{f"{module}.Waiting": partial(Waiting, sleep=sleep) for module in (HOST, GUEST)},
        **{f"{module}.WorkClock": lambda: SimpleNamespace(awake_s=0.0, has_slept=False) for module in (HOST, GUEST)},
        "actors.keeping.keeper.REPAIR_S": REPAIR_S,
        f"{HOST}.take_over": partial(take_over, sleep=sleep),
    }


def _keys(seed: int) -> Replacements:
    rng = random.Random(f"keys {seed}")

    @cache
    def is_signed(key: bytes, body: bytes, signature: bytes) -> bool:
        """All machines check the same signatures again and again."""
        with suppress(BadSignatureError):
            VerifyKey(key).verify(body, signature)
            return True
        return False

    def verify(key: bytes, body: bytes, signature: bytes) -> None:
        if not is_signed(key, body, signature):
            raise BadSignatureError

    return {
        f"{SECURITY}.identity.VerifyKey": lambda key: SimpleNamespace(verify=partial(verify, key)),
        "checkpoint.sealing.keys.PublicKey.has_signed": cache(PublicKey.has_signed),
        "secrets.token_bytes": rng.randbytes,
        "cryptography.x509.random_serial_number": lambda: rng.getrandbits(150) | 1 << 150,
        f"{Ed25519PrivateKey.__module__}.Ed25519PrivateKey.generate": (
            lambda: Ed25519PrivateKey.from_private_bytes(rng.randbytes(32))
        ),
    }


def _read(store: Store, full: str, start: int, stop: int) -> bytes:
    with open(full, "rb", buffering=0) as file:
        return os.pread(file.fileno(), max(0, stop - start), start)


def _files(store: Store, folder: str) -> dict[str, FileInfo]:
    found: dict[str, FileInfo] = {}
    with suppress(FileNotFoundError, NotADirectoryError), os.scandir(store._full(folder)) as entries:
        for entry in entries:
            path = f"{folder}/{entry.name}"
            if entry.is_dir():
                found |= _files(store, path)
            else:
                found[path] = FileInfo(entry.stat().st_size, entry.stat().st_mtime)
    return dict(sorted(found.items()))


LOCAL_FILES: Replacements = {
    "checkpoint.storage.store.Store._read": _read,
    "checkpoint.storage.store.Store.files": _files,
}
"""All stores are local folders here. Reading them through fsspec would take a quarter of the time."""


def _network(world: MachineWorld) -> Replacements:
    def opened_port(training: Any, *given: object) -> Any:
        return nullcontext((world.address_of(training.identity().peer_id),))

    return {
        f"{HOSTING}.host.LobbyPort": lambda *given: MemoryLobby(world.current, *given),
        f"{HOSTING}.host.LobbyDisplay": _NoDisplay,
        f"{HOSTING}.host.opened_port": opened_port,
        f"{HOSTING}.people.take_over.opened_port": opened_port,
        f"{HOSTING}.network.asking._exchange": world.exchange,
        f"{HOSTING}.network.asking.ThreadPoolExecutor": _NoThreads,
        f"{HOSTING}.network.asking.as_completed": iter,
        f"{GUEST}.HostedJoin._why_unreachable": lambda self: "nobody answers",
        f"{GUEST}.measure_speed": _nothing,
        f"{GUEST}.advertised": lambda config, *given: nullcontext(config),
        "orchestrator.joining.ticket_config._with_addresses": lambda mesh, ticket: replace(mesh, listen="memory:1"),
    }


def _processes(world: MachineWorld) -> Replacements:
    def offer(config: object, name: str) -> Offer:
        return Offer(name, name, "cpu", 8 << 30, 1e11, 20.0)

    both = {
        "MemberPage": _NoDisplay,
        "end_with_terminal": _nothing,
        "sigterm_raises": nullcontext,
        "finish_output": _nothing,
        "start_again": _start_again,
    }
    return {
        **{f"{module}.{name}": value for module in (HOST, GUEST) for name, value in both.items()},
        f"{HOST}.check_own_devices": _nothing,
        f"{GUEST}.check_before_joining": _nothing,
        f"{HOSTING}.host.own_offer": offer,
        f"{GUEST}.own_offer": offer,
        f"{HOSTING}.life.driver.LifeDriver.in_background": _watching,
        f"{HOSTING}.host.doing_duties": _doing_duties,
        f"{GUEST}.doing_duties": _doing_duties,
        "orchestrator.trustee.members.answering": _answering,
        "tessera.runs.command_watcher": lambda config, console: Watcher(),
        "tessera.runs.run": lambda kind, config, line, console, watcher: SimulatedDriver(world, watcher).run(config),
    }


@contextmanager
def simulated_commands(world: MachineWorld) -> Iterator[None]:
    """Let the commands of this process run in a world while the block lasts."""
    folders = {STATE: str(world.folder / "nobody"), "XDG_CACHE_HOME": str(world.folder / "cache")}
    with ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ, folders))
        stack.enter_context(repeatable_sealing(world.seed))
        replaced = _clocks(world) | _keys(world.seed) | _network(world) | _processes(world) | LOCAL_FILES
        for name, value in replaced.items():
            stack.enter_context(patch(name, value))
        yield
