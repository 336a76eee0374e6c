"""Friends who follow the guide to a hosted training. Each has a network and a home folder, and one port is open."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.testbed.netlab.lab import ROOT, inside, lab
from benchmarks.testbed.netlab.machine import kill_all
from benchmarks.testbed.netlab.nat import DOUBLE, PORT_RESTRICTED, SYMMETRIC
from benchmarks.testbed.netlab.router import SiteConfig

GUIDE = ROOT / "docs" / "howto" / "club.md"
HANGS_S = 900.0
CONSENT = re.compile(r"To agree, run `tessera trustee approve --request (\S+)`")
QUESTION = re.compile("To agree, run|shows it, and asks for your consent")
NOT_INHERITED = ("RAY_", "XDG_", "HF_", "TESSERA_")


def from_guide(beginning: str, guide: Path = GUIDE) -> list[str]:
    """Return the arguments of the guide's first command that begins with these words."""
    line = next(one for one in guide.read_text().splitlines() if one.startswith(f"tessera {beginning}"))
    return shlex.split(line, comments=True)[1:]


def say(text: str) -> None:
    """Tell whoever runs a benchmark how far its story is."""
    sys.stderr.write(f"{time.strftime('%H:%M:%S')} {text}\n")


class Friend:
    """One person's machine. The output of the command that takes part is in `output.txt` of its folder."""

    def __init__(self, site: SiteConfig, folder: Path, temp: str, variables: Mapping[str, str] | None = None) -> None:
        self.site = site
        self.name = site.name
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        self._environment = {key: value for key, value in os.environ.items() if not key.startswith(NOT_INHERITED)}
        self._environment |= {"HOME": str(folder), "TMPDIR": temp, "PYTHONPATH": str(ROOT), "HF_HUB_OFFLINE": "1"}
        self._environment |= variables or {}
        self.command: list[str] = []
        """What the person repeats each morning."""
        self.process: subprocess.Popen[bytes] | None = None
        self._started: list[subprocess.Popen[bytes]] = []
        self._questions = 0

    def install(self, tree: Path) -> None:
        """Let later commands use the sources in this folder."""
        self._environment["PYTHONPATH"] = str(tree)

    @contextlib.contextmanager
    def exporting(self, variables: Mapping[str, str]) -> Iterator[None]:
        """Give the commands that start within the block these variables."""
        before = self._environment
        self._environment = before | dict(variables)
        try:
            yield
        finally:
            self._environment = before

    def spawn(
        self, arguments: Sequence[str], output: str, module: str = "orchestrator", typed: str = ""
    ) -> subprocess.Popen[bytes]:
        """Start a `tessera` command or another module, which adds what it prints to a file of this name.

        `typed` is its standard input.
        """
        command = self._python("-m", module, *arguments)
        with (self.folder / output).open("ab") as file, tempfile.TemporaryFile() as keyboard:
            keyboard.write(typed.encode())
            keyboard.seek(0)
            streams: dict[str, Any] = {"stdin": keyboard if typed else subprocess.DEVNULL, "stdout": file}
            process = subprocess.Popen(command, cwd=self.folder, env=self._environment, stderr=file, **streams)
        self._started.append(process)
        return process

    @property
    def started(self) -> Sequence[subprocess.Popen[bytes]]:
        """The processes of all that this person has typed."""
        return self._started

    @property
    def commands(self) -> int:
        """How many this person has typed."""
        return len(self._started)

    def _python(self, *arguments: str) -> Sequence[str]:
        return inside(self.site.namespace, *arguments)

    def _kill_all(self) -> None:
        kill_all(self.site)

    def post(self, path: str, body: object) -> dict[str, Any]:
        """Send JSON to the API that this machine's command has named last, and return the reply. Raises OSError."""
        return self._call(re.findall(r"API: (\S+)", self.said())[-1] + path, body)

    @property
    def page(self) -> str:
        """The address of this person's page."""
        return str(re.findall(r"Your page, with the chat: (\S+)", self.said())[-1])

    def call_page(self, path: str, body: object = None) -> dict[str, Any]:
        """Do what the page's script would, and return the last line of the reply. Raises OSError."""
        return self._call(self.page + path, body)

    def _call(self, url: str, body: object) -> dict[str, Any]:
        data = None if body is None else json.dumps(body).encode()
        code = f"import urllib.request as u; print(u.urlopen({url!r}, {data!r}).read().decode().splitlines()[-1])"
        without_proxy = {"PATH": os.environ["PATH"]}
        done = subprocess.run(self._python("-c", code), env=without_proxy, capture_output=True)
        if done.returncode:
            raise OSError(done.stderr.decode().splitlines()[-1])
        reply: dict[str, Any] = json.loads(done.stdout)
        return reply

    def run(self, *arguments: str, code: int = 0, typed: str = "") -> str:
        """Run a `tessera` command, and return what it prints. Raises RuntimeError if it has another exit code."""
        name = f"{arguments[0]}.txt"
        (self.folder / name).unlink(missing_ok=True)
        if (ended := self.spawn(arguments, name, typed=typed).wait(HANGS_S)) != code:
            raise RuntimeError(f"tessera {arguments[0]} has ended with {ended} at {self.name}: {self.said(name)}")
        return self.said(name)

    def said(self, output: str = "output.txt") -> str:
        """Return what a command has printed so far."""
        return (self.folder / output).read_text() if (self.folder / output).exists() else ""

    def has_said(self, text: str) -> bool:
        """Whether the command that takes part has printed a text."""
        return text in self.said()

    def steps(self, run: str) -> list[dict[str, Any]]:
        """Return all steps that are recorded in a folder of `outputs`, also those that were repeated."""
        lines = self.said(f"outputs/{run}/metrics.jsonl").split("\n")[:-1]  # the last may be incomplete
        return [one for one in map(json.loads, lines) if one.get("loss") is not None]

    def consent(self) -> None:
        """Agree to the lists of founders, the newcomers and the proposals that the terminal has named since."""
        if (asked := len(QUESTION.findall(self.said()))) > self._questions:
            self._questions = asked
            self.spawn(["trustee", "approve"], f"questions-{asked}.txt").wait(HANGS_S)
            for code in CONSENT.findall(self.said(f"questions-{asked}.txt")):
                self.spawn(["trustee", "approve", "--request", code], "approvals.txt").wait(HANGS_S)

    def switch_on(self) -> None:
        """Connect the machine, and run its command."""
        subprocess.run(["ip", "-n", self.site.edge, "link", "set", "wan", "up"], check=True)
        self.process = self.spawn(self.command, "output.txt")

    def shut_down(self) -> None:
        """Send SIGTERM, and cut the power when the command has ended."""
        assert self.process is not None
        self.process.send_signal(signal.SIGTERM)
        self.process.wait(HANGS_S)
        self.cut_power()

    def cut_power(self) -> None:
        """Kill all processes. The others get no packet that tells them."""
        self._kill_all()
        for process in self._started:
            process.kill()
            process.wait()
        self.process = None

    @property
    def site_folder(self) -> Path:
        """Has its keys, snapshots and checkpoints."""
        return self.folder / ".local" / "state" / "tessera" / "joined" / "club" / self.name


class Club:
    """The first friend hosts. `relay` is the machine that lends it a port, if it needs one."""

    def __init__(self, friends: Sequence[Friend], relay: Friend | None = None) -> None:
        self.friends = friends
        self.host = friends[0]
        self.relay = relay
        self.consents = True
        """Whether everybody agrees to what the club's rules ask her, while the story waits."""

    @property
    def relay_address(self) -> str:
        """At which all homes reach the relay."""
        assert self.relay is not None
        return self.relay.site.address

    def wait(self, condition: Callable[[], object], what: str) -> None:
        """Raises RuntimeError if a command ends meanwhile, or nobody prints a further step for long."""
        deadline = time.monotonic() + HANGS_S
        steps = 0
        while not condition():
            if (printed := sum(one.said().count("\nstep ") for one in self.friends)) > steps:
                steps = printed
                deadline = time.monotonic() + HANGS_S
            has_ended = any(one.process and one.process.poll() is not None for one in self.friends)
            if has_ended or time.monotonic() > deadline:
                outputs = "\n".join(f"--- {one.name}\n{one.said()[-2500:]}" for one in self.friends)
                raise RuntimeError(f"The wait for {what} has failed.\n{outputs}")
            for one in self.friends if self.consents else ():
                if one.process:
                    one.consent()
            time.sleep(0.25)

    def begin(self, *settings: str, config: str = "") -> None:
        """Write the shipped configs and start the host."""
        host = self.host
        host.run(*from_guide("init"))
        host.command = [*(host.site.address if "example" in one else one for one in from_guide("host")), *settings]
        if config:
            host.command[host.command.index("--config") + 1] = config
        if self.relay is not None:
            at = host.command.index("--address")
            host.command[at : at + 2] = "--relay", self.relay.site.address
        host.switch_on()
        self.wait(lambda: "tessera ticket" in host.said(), "the host")
        if self.relay is not None:
            (line,) = (one for one in host.said().splitlines() if one.startswith("tessera relay"))
            self.relay.command = line.split()[1:]
            self.relay.switch_on()

    def invite(self, friend: Friend, *settings: str) -> None:
        """Print a ticket, and let a friend join with it."""
        printed = self.host.run(*from_guide("ticket --name Ada")[:-1], friend.name)
        (line,) = (one for one in printed.splitlines() if one.startswith("echo"))
        friend.command = ["join", line.split()[2], *settings]
        friend.switch_on()

    def steps(self, run: str = "club") -> list[dict[str, Any]]:
        """Return all steps that the host has recorded in a run's folder, also those that were repeated."""
        return self.host.steps(run)

    def train_until(self, step: int, run: str = "club") -> None:
        """Wait until so many steps are committed."""
        self.wait(lambda: any(one["step"] + 1 >= step for one in self.steps(run)[-1:]), f"step {step}")

    def await_serving(self) -> None:
        """Wait until the training has ended, and the host's API answers."""
        self.wait(lambda: "The API is ready" in self.host.said(), "the served model")

    def await_version(self, number: int) -> None:
        """Wait until everybody who is on serves a version, and no training is under way."""

        def serves(friend: Friend) -> bool:
            said = friend.said().rpartition("This machine serves")[2]
            is_first = number == 1 and "Version" not in said
            is_ready = "The API is ready" in said and "This machine trains" not in said
            return is_ready and (is_first or f"Version {number} answers." in said)

        self.wait(lambda: all(serves(one) for one in self.friends if one.process), f"version {number}")

    def await_trained(self, number: int) -> bool:
        """Wait until a new version answers. Return whether it has taken over without the host's word."""
        held_back = f"So version {number} does not take over"
        self.wait(lambda: self.host.has_said(held_back) or self.host.has_said(f"Version {number} answers."), "its end")
        if is_held_back := self.host.has_said(held_back):
            self.wait(lambda: "The API is ready" in self.host.said().rpartition(held_back)[2], "the earlier version")
            self.train_on("--serve", str(number))
        self.await_version(number)
        return not is_held_back

    def train_on(self, *arguments: str) -> None:
        """Repeat the host's command with more arguments, which ends the one that is running."""
        host = self.host
        earlier = host.process
        host.command = [*host.command, *arguments]
        host.switch_on()
        if earlier is not None:
            self.wait(lambda: earlier.poll() is not None, "the end of the host's earlier command")

    def report(self, run: str = "club") -> dict[str, Any]:
        """Return the host's report of a training."""
        found: dict[str, Any] = json.loads(self.host.said(f"outputs/{run}/report.json"))
        return found

    def export(
        self,
        trustee: Friend,
        before_consent: Callable[[], None] = lambda: None,
        arguments: Sequence[str] = (),
        further: Sequence[Friend] = (),
    ) -> Path:
        """Let the host ask for the model, and a trustee and further ones consent. Return the model's folder."""
        command = from_guide("export")
        if (self.host.folder / command[-1]).exists():
            command[-1] += "-again"
        known = len(trustee.said())
        export = self.host.spawn([*command, *arguments], "export.txt")
        pattern = re.compile(r"Request (\S+) asks for the whole model")
        self.wait(
            lambda: pattern.search(trustee.said(), known) or export.poll() is not None, "the request at a trustee"
        )
        for code in pattern.findall(trustee.said(), known)[:1]:
            before_consent()
            for one in (trustee, *further):
                self.wait(partial(one.has_said, code), "the request at a trustee")
                one.run(*from_guide("trustee approve"), "--request", code)
        if export.wait(HANGS_S):
            raise RuntimeError(f"The export has failed: {self.host.said('export.txt')}")
        return self.host.folder / command[-1]


@contextlib.contextmanager
def club(
    folder: Path,
    names: Sequence[str],
    up_mbps: float,
    *,
    relayed: bool = False,
    routers: Sequence[str] = (),
    symmetric: str = "",
    variables: Mapping[str, str] | None = None,
) -> Iterator[Club]:
    """Yield friends whose machines are still off. All but the host are behind routers.

    relayed: only a further machine has an open port. The host and the first guest are then behind two routers each.
    routers: the same, but with this kind of router in each home.
    symmetric: the name of a guest who has such a router.
    """
    sites = [
        SiteConfig(name, f"tsc{os.getpid()}-{n}", f"198.51.100.{n + 1}", up_mbps, 100, 8, nat=PORT_RESTRICTED * bool(n))
        for n, name in enumerate(names)
    ]
    sites = [replace(site, nat=SYMMETRIC) if site.name == symmetric else site for site in sites]
    if kinds := routers or [DOUBLE] * 2 * relayed:
        sites[: len(kinds)] = [replace(site, nat=kind) for site, kind in zip(sites, kinds, strict=False)]
        sites.append(SiteConfig("relay", f"tsc{os.getpid()}-x", "198.51.100.200", 100, 100, 2))
    with lab(*sites), contextlib.ExitStack() as stack:
        friends = []
        for site in sites:
            temp = stack.enter_context(tempfile.TemporaryDirectory(prefix="tm-", dir="/tmp"))
            friends.append(Friend(site, folder / site.name, temp, variables))
            stack.callback(friends[-1].cut_power)
        yield Club(friends[: len(names)], friends[-1] if kinds else None)
