"""The same measurements on Serf agents, which use HashiCorp's memberlist, for comparison."""

from __future__ import annotations

import os
import random
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from statistics import median

TIMEOUT_S = 60.0
SETTLE_S = 10.0
IDLE_S = 60.0
_GOSSIP_PORT = 17946
_RPC_PORT = 18946


class Agent:
    """One `serf agent` and the member events that it has logged."""

    def __init__(self, number: int, profile: str) -> None:
        self.name = f"n{number:02}"
        self.logged: dict[tuple[str, str], float] = {}
        """(event, member) -> time of the last one."""
        self._number = number
        self._profile = profile
        self._start()

    def _start(self) -> None:
        command = ["serf", "agent", "-node", self.name, "-profile", self._profile, "-log-level", "info"]
        command += ["-bind", f"127.0.0.1:{_GOSSIP_PORT + self._number}"]
        command += ["-rpc-addr", f"127.0.0.1:{_RPC_PORT + self._number}"]
        if self._number:
            command += ["-retry-join", f"127.0.0.1:{_GOSSIP_PORT}", "-retry-interval", "1s"]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        threading.Thread(target=self._read, args=(self.process,), daemon=True).start()

    def _read(self, process: subprocess.Popen[str]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            _, found, rest = line.partition("serf: EventMember")
            if found:
                event, _, who = rest.partition(": ")
                self.logged[event, who.split()[0]] = time.monotonic()

    def restart(self) -> None:
        """Start it again after it was killed."""
        self.process.wait()
        self.logged.clear()
        self._start()

    def time_of_event(self, event: str, name: str, since: float) -> float | None:
        """Return when it last logged this event, if that was after `since`."""
        at = self.logged.get((event, name))
        return at if at is not None and at >= since else None


def measure(nodes: int, kill: int, profile: str, repeats: int, loopback: Callable[[], int]) -> dict[str, float]:
    """Figures of `nodes` agents; `loopback` counts all bytes on that interface."""
    if shutil.which("serf") is None:
        raise SystemExit("`serf` is not installed (Debian: apt install serf)")
    agents = [Agent(number, profile) for number in range(nodes)]
    try:
        _wait_for_event(agents, "Join", [agent.name for agent in agents], 0.0)
        kills = []
        pauses = []
        joins = []
        for repeat in range(repeats):
            victims = random.Random(repeat).sample(agents[1:], kill)
            time.sleep(SETTLE_S)
            since = time.monotonic()
            for victim in victims:
                victim.process.kill()
            survivors = [agent for agent in agents if agent not in victims]
            kills.append(_wait_for_event(survivors, "Failed", [victim.name for victim in victims], since))
            since = time.monotonic()
            for victim in victims:
                victim.restart()
            joins.append(_wait_for_event(survivors, "Join", [victim.name for victim in victims], since))
            pauses.append(_pause(agents, random.Random(100 + repeat).choice(agents[1:])))
        time.sleep(SETTLE_S)
        before = loopback()
        began = time.monotonic()
        time.sleep(IDLE_S)
        idle = (loopback() - before) / (time.monotonic() - began) / nodes
    finally:
        for agent in agents:
            agent.process.kill()
            agent.process.wait()
    return {
        "serf_killed_detected_by_all_s": median(kills),
        "serf_frozen_detected_by_all_s": median(pauses),
        "serf_join_s": median(joins),
        "serf_idle_bytes_per_s_per_node": idle,
    }


def _pause(agents: list[Agent], victim: Agent) -> float:
    time.sleep(SETTLE_S)
    since = time.monotonic()
    os.kill(victim.process.pid, signal.SIGSTOP)
    try:
        return _wait_for_event([agent for agent in agents if agent is not victim], "Failed", [victim.name], since)
    finally:
        resumed_at = time.monotonic()
        os.kill(victim.process.pid, signal.SIGCONT)
        _wait_for_event([agent for agent in agents if agent is not victim], "Join", [victim.name], resumed_at)


def _wait_for_event(agents: list[Agent], event: str, names: list[str], since: float) -> float:
    """Wait until every agent has logged this event for each of these members; return the seconds until the last."""
    until = time.monotonic() + TIMEOUT_S
    while True:
        stamps = [agent.time_of_event(event, name, since) for agent in agents for name in names]
        if all(stamp is not None for stamp in stamps):
            return max(stamp for stamp in stamps if stamp is not None) - since
        if time.monotonic() > until:
            missing = sum(stamp is None for stamp in stamps)
            raise SystemExit(f"after {TIMEOUT_S:.0f} s {missing} agents have not seen {event} of {', '.join(names)}")
        time.sleep(0.02)
