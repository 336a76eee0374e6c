"""A mesh of real processes on this machine that can be killed, paused and partitioned."""

from __future__ import annotations

import json
import os
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from actors.transport.security.identity import Identity, Owner

ROOT = Path(__file__).resolve().parents[2]
START_TIMEOUT_S = 120.0


class LabMember:
    """One member in its own process; see mesh_process.py for the messages that it exchanges."""

    def __init__(self, name: str, folder: Path, run_id: str, profile: str, stage: int, inbox: queue.Queue[str]) -> None:
        self.name = name
        self.address = ""
        self.peer = ""
        self.messages: list[dict[str, Any]] = []
        """Everything that it has sent, in order."""
        self._inbox = inbox
        command = [sys.executable, "-m", "benchmarks.testbed.mesh_process", str(folder), run_id, profile, str(stage)]
        self.process = subprocess.Popen(
            command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=_environment()
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            message = json.loads(line)
            if message["event"] == "listening":
                self.address = message["address"]
                self.peer = message["peer"]
            self.messages.append(message)
            self._inbox.put(self.name)

    @property
    def alive(self) -> bool:
        """Whether its process is running."""
        return self.process.poll() is None

    def send(self, do: str, **values: Any) -> None:
        """Send a command."""
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps({"do": do, **values}) + "\n")
        self.process.stdin.flush()

    def signal(self, number: int) -> float:
        """Send a signal to the process; return the time."""
        os.kill(self.process.pid, number)
        return time.monotonic()

    def received(self, event: str, since: float, **values: Any) -> list[dict[str, Any]]:
        """Return its messages of this event after `since` that have these values, oldest first."""
        wanted = {"event": event, **values}
        return [
            message
            for message in list(self.messages)
            if message["t"] >= since and all(message.get(key) == value for key, value in wanted.items())
        ]

    def time_of_change(self, name: str, what: str, since: float) -> float | None:
        """Return when it first reported this change of a member after `since`."""
        found = self.received("changed", since, name=name, what=what)
        return float(found[0]["t"]) if found else None

    def time_of_event(self, kind: str, since: float) -> float | None:
        """Return when it first reported an event of this kind after `since`."""
        found = self.received("note", since, kind=kind)
        return float(found[0]["t"]) if found else None

    def close(self) -> None:
        """Kill the process and close its pipes."""
        if self.alive:
            self.process.kill()
        self.process.wait()
        self._reader.join(timeout=10)
        for pipe in (self.process.stdin, self.process.stdout):
            if pipe is not None:
                try:
                    pipe.close()
                except BrokenPipeError:
                    continue


def _environment() -> dict[str, str]:
    return {**os.environ, "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}


class MeshLab:
    """The members of one run. Leaving the context ends their processes."""

    def __init__(self, folder: Path, profile: str, run_id: str = "mesh-lab") -> None:
        self._folder = folder
        self._profile = profile
        self._run_id = run_id
        self._owner = Owner.create(folder / "owner")
        self._inbox: queue.Queue[str] = queue.Queue()
        self.members: dict[str, LabMember] = {}

    def __enter__(self) -> MeshLab:
        return self

    def __exit__(self, *_: object) -> None:
        for member in self.members.values():
            member.close()

    @property
    def alive(self) -> list[LabMember]:
        """Members whose process is running."""
        return [member for member in self.members.values() if member.alive]

    def start(self, names: Iterable[str], stage: Callable[[int], int] = lambda number: 0) -> list[LabMember]:
        """Start members and wait until they listen. A name that has been used before restarts with its identity."""
        started = []
        for number, name in enumerate(names):
            folder = self._folder / name
            identity = Identity.load_or_create(folder)
            if not identity.has_certificate:
                identity.install(self._owner.issue(identity.public_key, name, self._run_id), self._owner.ca_pem)
            if name in self.members:
                self.members[name].close()
            self.members[name] = LabMember(name, folder, self._run_id, self._profile, stage(number), self._inbox)
            started.append(self.members[name])
        self.wait(lambda: all(member.address for member in started), START_TIMEOUT_S, "members to listen")
        return started

    def wait(self, condition: Callable[[], bool], seconds: float, what: str) -> float:
        """Wait until messages of the members make the condition true; return the time. Raises TimeoutError."""
        until = time.monotonic() + seconds
        while not condition():
            left = until - time.monotonic()
            if left <= 0:
                raise TimeoutError(f"waited {seconds:.0f} s for {what}")
            try:
                self._inbox.get(timeout=min(left, 1.0))
            except queue.Empty:
                continue
        return time.monotonic()

    def start_mesh(self, names: list[str]) -> list[LabMember]:
        """Start members that join through the first one; return them when all views are equal."""
        members = self.start(names)
        for member in members[1:]:
            member.send("join", addresses=[members[0].address])
        self.wait_for_equal_views(members, START_TIMEOUT_S)
        return members

    def statuses(self, members: list[LabMember], seconds: float = 30.0) -> list[dict[str, Any]]:
        """Return the current status of each member."""
        since = time.monotonic()
        for member in members:
            member.send("status")

        self.wait(lambda: all(member.received("status", since) for member in members), seconds, "status answers")
        return [member.received("status", since)[-1] for member in members]

    def wait_for_equal_views(self, members: list[LabMember], seconds: float) -> float:
        """Wait until the view of each of these members contains exactly these members; return the time."""
        until = time.monotonic() + seconds
        names = {member.name for member in members}
        while True:
            answers = self.statuses(members)
            views = {answer["view"] for answer in answers}
            here = [
                {name for name, state in answer["states"].items() if state not in ("dead", "left")}
                for answer in answers
            ]
            if len(views) == 1 and all(one == names for one in here):
                return time.monotonic()
            if time.monotonic() > until:
                raise TimeoutError(
                    f"views still differ after {seconds:.0f} s: {sorted(views)} with {sorted(map(len, here))} members"
                )
            time.sleep(0.1)

    def wait_for_deaths(self, names: Iterable[str], since: float, seconds: float) -> float:
        """Wait until every other member has declared these dead; return the seconds until the last one did."""
        dead = set(names)
        survivors = [member for member in self.alive if member.name not in dead]

        def times() -> list[float | None]:
            return [member.time_of_change(name, "dead", since) for member in survivors for name in dead]

        self.wait(lambda: None not in times(), seconds, f"all members to declare {', '.join(sorted(dead))} dead")
        return max(time for time in times() if time is not None) - since

    def deaths(self, since: float) -> list[tuple[str, str]]:
        """Return (observer, dead member) for each death that was declared since then."""
        return [
            (member.name, message["name"])
            for member in self.members.values()
            for message in member.received("changed", since, what="dead")
        ]

    def partition(self, one: list[LabMember], other: list[LabMember]) -> float:
        """Block all messages between two groups; return the time."""
        for here, there in ((one, other), (other, one)):
            for member in here:
                member.send("block", peers=[peer.peer for peer in there])
        return time.monotonic()

    def heal(self) -> float:
        """Remove all partitions; return the time."""
        for member in self.alive:
            member.send("block", peers=[])
        return time.monotonic()


def pause(member: LabMember) -> float:
    """Stop a member's process; return the time."""
    return member.signal(signal.SIGSTOP)


def resume(member: LabMember) -> float:
    """Continue a stopped process; return the time."""
    return member.signal(signal.SIGCONT)
