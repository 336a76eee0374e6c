"""scripts/bench years: what a club's daily start costs after five years of weekly versions.

The founding, version 1 and the measured starts are the real commands in virtual time. The weeks in between are made
up: nobody trains, each version names the checkpoint of the first, and each file is put on all disks. Their offers,
verdicts and runs are ordered by the real log, and carried by the real couriers in frames of the real limit. Just over
half of the members are on in those weeks, and the others catch up before a start is measured.
"""

from __future__ import annotations

import argparse
import gc
import math
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import lru_cache
from multiprocessing import get_context
from statistics import fmean
from typing import Any, NamedTuple

from rich.console import Console
from rich.progress import track

from actors.club.courier import PostOffice
from actors.participant.storage.state_dir import mail_folder
from actors.transport.gossip.gossip_connection import MAX_FRAME
from actors.transport.security.identity import Identity
from checkpoint.storage.bundles import Bundle
from orchestrator.club.folder.host_record import Training
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import Phase, Source, Version, VersionState
from orchestrator.club.log.changes import ClubFile, Intention, JudgeFile, OfferFile
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.ordering import Ordering
from orchestrator.club.log.state import ClubState
from orchestrator.club.network.asking import Network, Result
from orchestrator.club.network.mail import Courier
from orchestrator.club.versions.starts import next_run
from orchestrator.run.doctor.greeting import Greeter
from tests.worlds.life.machine import CLUB, Machine
from tests.worlds.life.player import DAY_S, Player
from tests.worlds.life.story import Chapter, Life, Plan
from tests.worlds.life.world import LifeWorld
from tests.worlds.runtime.generating_shards import inference_of

FILES = 3
"""New ones of each version."""
START_S = 45.0
"""Virtual time from the first machine's power to the end of a measured start. The last one is on after 21 s."""
MAX_ROUNDS = 200
"""Of the mail, for one entry."""


def options(command: argparse.ArgumentParser) -> None:
    """Add the options of `bench years`."""
    command.add_argument("--members", type=int, default=8, metavar="N", help="all of them are trustees")
    command.add_argument(
        "--versions", type=int, nargs=2, default=(10, 260), metavar="N", help="at which a start is measured"
    )


def run(given: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    early, late = given.versions
    return figures(given.members, early, late, given.repeats)


def figures(members: int, early: int, late: int, repeats: int = 1) -> dict[str, float]:
    """Return the mean cost of a start at two versions, the later one's multiple of it, and what has grown.

    Each age is a club in a process of its own. They start in turns, so that a change in load meets both.
    """
    ages = {"early": early, "late": late}
    starts: dict[str, list[Start]] = {name: [] for name in ages}
    with ExitStack() as stack:
        pools = {name: stack.enter_context(ProcessPoolExecutor(1, get_context("spawn"))) for name in ages}
        for pool in pools.values():
            stack.callback(pool.submit, _close_world)
        for name, last in ages.items():
            pools[name].submit(_age, members, last).result()
        for name in track([*ages] * repeats, "Starts", console=Console(stderr=True), transient=True):
            starts[name].append(pools[name].submit(_start).result())
    found: dict[str, float] = {}
    for name, own in starts.items():
        found[f"start_bytes_{name}"] = fmean(one.sent for one in own)
        found[f"start_seconds_{name}"] = fmean(one.seconds for one in own)
        found[f"state_bytes_{name}"] = own[-1].state_bytes
    for cost in ("bytes", "seconds"):
        found[f"start_{cost}_ratio"] = found[f"start_{cost}_late"] / found[f"start_{cost}_early"]
    pairs = [old.seconds / young.seconds for young, old in zip(starts["early"], starts["late"], strict=True)]
    return found | {
        "start_seconds_ratio_min": min(pairs),
        "start_seconds_ratio_max": max(pairs),
        "start_cost_ratio": max(found["start_bytes_ratio"], found["start_seconds_ratio"]),
        "entries": starts["late"][-1].entries,
        "largest_frame_bytes": max(own[-1].largest_frame for own in starts.values()),
    }


class Start(NamedTuple):
    """What one morning has cost all members together, and the club's size after it."""

    sent: float
    seconds: float
    state_bytes: int
    entries: int
    largest_frame: int


# A worker process keeps its one club between calls.
_world = ExitStack()
_clubs: list[AgingClub] = []


def _age(members: int, version: int) -> None:
    club = AgingClub(_world.enter_context(CountingWorld(0)), Life(0, (Chapter(Plan.FOUND),), founders=members))
    club.play()
    club.age_until(version)
    _clubs.append(club)


def _start() -> Start:
    (club,) = _clubs
    return Start(*club.start_cost(), len(club.state.text), club.state.entry, club.largest_frame)


def _close_world() -> None:
    _world.close()


class CountingWorld(LifeWorld):
    """Counts the bytes of all calls and of all messages between participants."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.sent = 0
        self.largest_frame = 0
        arrival = self.network.ordered_arrival

        def counted(now: float, sender: str, receiver: str, nbytes: int, **options: Any) -> float | None:
            self.sent += nbytes
            return arrival(now, sender, receiver, nbytes, **options)

        self.network.ordered_arrival = counted  # type: ignore[assignment, method-assign]

    def exchange(self, greeter: Greeter, address: str, request: bytes) -> tuple[str, bytes]:
        """See `MachineWorld.exchange`."""
        peer, answer = super().exchange(greeter, address, request)
        self.sent += len(request) + len(answer)
        self.largest_frame = max(self.largest_frame, len(request), len(answer))
        return peer, answer


class HostsPost(Network):
    """All calls go to the one open port, the host's."""

    def __init__(self, host: Machine) -> None:
        self._host = host
        self.largest_frame = 0

    def exchange(self, greeter: Greeter, address: str, request: bytes) -> tuple[str, bytes]:
        """Answer as her lobby would."""
        answer = PostOffice(mail_folder(self._host.folder)).answer(greeter.identity.peer_id, request)
        self.largest_frame = max(self.largest_frame, len(request), len(answer))
        if self.largest_frame > MAX_FRAME:
            raise RuntimeError(f"A frame has {self.largest_frame:,} bytes.")
        return self._host.peer, answer

    def at_each(self, addresses: Sequence[str], call: Callable[[str], Result]) -> Iterator[Result]:
        """Make the calls one after the other."""
        return map(call, addresses)


class AgingClub(Player):
    """A club whose later weeks are made up. The arguments are those of `Player`."""

    def __init__(self, world: CountingWorld, life: Life) -> None:
        super().__init__(world, life)
        self._counts = world
        self.post = HostsPost(self.host)
        self._now = 0.0
        self._programs: list[tuple[Machine, Ordering, Courier]] = []

    @property
    def state(self) -> ClubState:
        """The host's."""
        assert self.host.state is not None
        return self.host.state

    @property
    def largest_frame(self) -> int:
        """The bytes of the largest call or answer so far."""
        return max(self._counts.largest_frame, self.post.largest_frame)

    def age_until(self, last: int) -> None:
        """Make up the weeks up to a version. Then the real commands come back, and serve."""
        for one in self.members:
            self.world.switch_off(one, math.inf)
        self._programs = [self._program(one) for one in self.members[: self.state.charter.quorum]]
        weeks = range(self.state.versions[-1].number + 1, last + 1)
        for number in track(weeks, "Weeks", console=Console(stderr=True), transient=True):
            self._week(number)
        self.host.command = self._hosts(serves=1)  # a made-up run cannot be joined, so she begins a real one
        for one in self.members:
            one.off_until = self.world.now + (0.0 if one is self.host else 5.0)
        self.until(self._serves, "version 1 answers")
        self.host.command = self._hosts()

    def start_cost(self) -> tuple[float, float]:
        """Let a night pass, and return the bytes and the processor time of the next morning's start at all members."""
        self.rest(DAY_S)
        # A new process has nothing in its caches.
        kind = type(lru_cache(len))
        for cache in [one for one in gc.get_objects() if type(one) is kind]:
            if str(cache.__module__).startswith(
                (
                    "orchestrator.club",
                    "orchestrator.trustees",
                    "orchestrator.artifacts.saved",
                    "checkpoint",
                    "actors",
                )
            ):
                cache.cache_clear()
        world = self._counts
        sent = world.sent
        seconds = 0.0
        end = world.now + START_S
        while world.now < end:
            began = time.process_time()
            world.kernel.run(world.now + 1.0)
            seconds += time.process_time() - began
            world.check()
        cost = world.sent - sent, seconds
        if not all(inference_of(one.runtime) for one in self.members):
            raise RuntimeError(f"Not all members have started after {START_S:.0f} s.")
        self.until(self._serves, "version 1 answers")
        return cost

    def _program(self, machine: Machine) -> tuple[Machine, Ordering, Courier]:
        greeter = Greeter(Identity.load_or_create(machine.folder / machine.name), CLUB, machine.name)
        return machine, Ordering(machine.folder, lambda: self._now), Courier(machine.folder, greeter, self.post)

    def _week(self, number: int) -> None:
        guest = self._programs[1 + number % (len(self._programs) - 1)][0]
        path = self.world.folder / "notes.txt"
        files = []
        for file in range(FILES):
            path.write_text(f"In week {number}, the garden has {file} rakes.\n")
            (bundle,) = {Bundle.offer(one.store, {"data.txt": path}) for one in self.members}
            files.append(ClubFile(guest.name, f"notes-{number}-{file}.txt", "text", bundle))
        self._enter(guest, Intention(tuple(map(OfferFile, files))))
        self._enter(self.host, Intention(tuple(JudgeFile(one.code, one.field, True, 1) for one in files)))
        state = self.state
        learned = (Source(one.person, one.name, 12, one.code) for one in state.files)
        first = state.versions[0]
        sources = (*first.sources, *learned)
        version = replace(first, number=number, parent=state.answering, run=f"{number:016x}", sources=sources)
        self._begin(replace(version, state=VersionState.TRAINING, checkpoint="", manifest=""), Phase.TRAINING)
        self._begin(version, Phase.SERVING)

    def _begin(self, version: Version, phase: Phase) -> None:
        state = self.state
        before = state.notice
        notice: Notice = replace(
            before,
            version=2,
            number=before.number + 1,
            phase=phase,
            settings=before.settings | {"checkpoint.first_timeline": before.first_timeline + 1},
            versions=(*state.versions[: version.number - 1], version),
            answering=version.number if phase is Phase.SERVING else state.answering,
            club=state.club,
            charter=state.charter.digest,
            entry=state.entry,
        )
        with self.host.in_use():
            training = Training.find(CLUB)
            assert training is not None
            signed = notice.signed(training.owner())
        self._enter(self.host, next_run(state, notice, signed))

    def _enter(self, asker: Machine, intention: Intention) -> None:
        """Let the members look at their mail in turn, until all have the entry of an intention."""
        state = self.state
        last = state.entry + 1
        with asker.in_use():
            ClubLog(asker.folder, state).ask(intention)
        for _ in range(MAX_ROUNDS):
            self._now += 1.0
            reached = []
            for machine, ordering, courier in self._programs:
                addresses = [] if machine is self.host else [self.host.name]
                with machine.in_use():
                    courier.round(addresses)
                    known = ordering.look(lambda: None, list)
                    courier.round(addresses)
                reached.append(known.entry if known else 0)
            if min(reached) >= last:
                return
        raise RuntimeError(f"The log does not come to entry {last}.")
