"""Labs that follow docs/howto/labs.md. Each has a real Slurm, a home folder and a network of its own.

A node with a way out has a cable to the relay's machine, which forwards nothing, so no lab reaches another. All labs
use the same inside addresses. `node1` is a lab's login node, too.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from checkpoint.states.state_file import open_state
from tests.docs.pages import ROOT, blocks
from tests.system.conftest import HANGS_S, wait_for
from tests.system.slurm_cluster import ADDRESSES, Machines, SlurmCluster, slurm_cluster
from tests.system.slurm_jobs import log, wait_while_alive

GUIDE = blocks(ROOT / "docs" / "howto" / "labs.md") + blocks(ROOT / "docs" / "howto" / "labs_away.md")
RELAY = "relay.example.org"
RELAY_ADDRESS = "203.0.113.1"
RELAY_PORT = 7470
PROXY_PORT = 3128


def from_guide(beginning: str, *replaced: tuple[str, str]) -> list[str]:
    """Return the words of the guide's first command that begins so. A pair has its text, and the test's."""
    line = next(line for block in GUIDE for line in block.commands if line.startswith(beginning))
    for theirs, ours in replaced:
        assert theirs in line, f"the guide's line has changed: {line}"
        line = line.replace(theirs, ours)
    return shlex.split(line)


def file_from_guide(name: str) -> str:
    (text,) = (block.text for block in GUIDE if block.file == name)
    return text


def in_background(machines: Machines, node: str, words: Sequence[str], output: Path) -> None:
    """Start a program that ends with its node."""
    machines.run("bash", "-c", f"{shlex.join(words)} > {shlex.quote(str(output))} 2>&1 &", node=node)


class Lab:
    """A lab's cluster, and its newest job."""

    def __init__(self, name: str, slurm: SlurmCluster) -> None:
        self.name = name
        self.slurm = slurm
        self.home = slurm.home
        self.job = ""
        self.layers_seen: set[int] = set()
        """Those that `note_readable_layers` has ever found."""

    def run(self, *words: str, code: int = 0) -> str:
        """Run a command on the login node, and return all that it has printed, as one line."""
        done = subprocess.run(
            self.slurm.command(*words),
            env=self.slurm.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=HANGS_S,
        )
        with (self.slurm.folder / "terminal.txt").open("a") as terminal:
            terminal.write(f"$ {shlex.join(words)}\n{done.stdout}")
        assert done.returncode == code, f"{self.name}: {shlex.join(words)}\n{done.stdout}"
        return " ".join(done.stdout.split())

    def mail(self, name: str, *recipients: Lab) -> None:
        for recipient in recipients:
            shutil.copy(self.home / name, recipient.home)

    def submit(self, action: str, options: Sequence[str], *settings: str) -> None:
        """Submit the guide's job, with the lab's options in the place of those for cards."""
        (line,) = (line for block in GUIDE for line in block.commands if re.fullmatch(rf"sbatch .* {action}", line))
        words = list(itertools.dropwhile(lambda word: word.startswith("--"), shlex.split(line)[1:]))
        self.job = self.slurm.submit(*options, *words, *settings)

    @property
    def log(self) -> str:
        """The job's output, without the numbers of nodes."""
        return re.sub(r"^0: ", "", log(self.slurm, self.job), flags=re.MULTILINE)

    @property
    def fields(self) -> dict[str, str]:
        return self.slurm.job(self.job)

    def logged_steps(self) -> list[int]:
        return [int(number) for number in re.findall(r"^step (\d+)/", self.log, re.MULTILINE)]

    def wait(self, condition: Callable[[], object], what: str) -> None:
        """Wait for a condition, and fail if the job ends before."""
        wait_while_alive(self.slurm, self.job, condition, f"{what} at {self.name}")

    def wait_for_line(self, pattern: str, since: int = 0) -> re.Match[str]:
        """Wait until the log matches, after this many characters."""
        search = re.compile(pattern).search
        self.wait(lambda: search(self.log, since), pattern)
        return search(self.log, since)

    def preempt(self) -> str:
        """Submit an urgent job that takes both nodes until it is cancelled, and return its id."""
        return self.slurm.submit("--partition=urgent", "--nodes=2", "--exclusive", "--mem=1G", "--wrap=sleep infinity")

    def start_proxy(self) -> str:
        """Run Debian's tinyproxy on the login node, and return its URL."""
        config = self.slurm.folder / "tinyproxy.conf"
        config.write_text(f"Port {PROXY_PORT}\nListen {ADDRESSES['node1']}\nConnectPort {RELAY_PORT}\nMaxClients 200\n")
        in_background(self.slurm, "node1", ["tinyproxy", "-d", "-c", str(config)], self.slurm.folder / "proxy.log")
        wait_for(lambda: self.reaches("node2", "node1", PROXY_PORT), "the proxy", every=0.5)
        return f"http://node1:{PROXY_PORT}"

    def reaches(self, node: str, host: str = RELAY, port: int = RELAY_PORT) -> bool:
        """Whether a node can connect directly. A closed way is silent."""
        connect = f"exec 3<>/dev/tcp/{host}/{port} && echo connected"
        return bool(self.slurm.run("timeout", "2", "bash", "-c", connect, node=node, check=False))

    def note_readable_layers(self) -> None:
        """Look into all snapshots of the lab, and check that its checkpoints are ciphertext. Its job must be off."""
        for path in self.slurm.folder.rglob("*.distcp"):
            assert b"data.pkl" not in path.read_bytes()  # as every tensor of a plain one has it
        for path in self.slurm.folder.rglob("*.state"):
            for name in open_state(path).names():
                self.layers_seen.update(map(int, re.findall(r"(?:layers|blocks)\.(\d+)\.", name)))


@contextlib.contextmanager
def connected_labs(
    folder: Path, environment: Mapping[str, str], ways_out: Mapping[str, Sequence[str]]
) -> Iterator[tuple[Machines, list[Lab]]]:
    """Yield the relay's machine and the labs. `ways_out` has, by a lab's name, its nodes that reach the relay."""
    with contextlib.ExitStack() as stack:
        (folder / "relay").mkdir()
        relay = stack.enter_context(contextlib.closing(Machines(folder / "relay", environment)))
        relay.make_node("relay")
        relay.run("ip", "link", "set", "lo", "up", node="relay")
        numbers = itertools.count(2)
        labs = []
        for name, nodes in ways_out.items():
            (folder / name).mkdir()
            slurm = stack.enter_context(slurm_cluster(folder / name, environment))
            slurm.add_name(RELAY, RELAY_ADDRESS)
            for node in nodes:
                _connect(slurm, node, relay, next(numbers))
            labs.append(Lab(name, slurm))
        yield relay, labs


def _connect(slurm: SlurmCluster, node: str, relay: Machines, number: int) -> None:
    address = f"203.0.113.{number}"
    interface = f"wan{number}"
    slurm.lay_cable(node, interface, relay, "relay", interface)
    for machines, name, own, peer in ((slurm, node, address, RELAY_ADDRESS), (relay, "relay", RELAY_ADDRESS, address)):
        commands = f"link set {interface} addrgenmode none up\naddress add {own} peer {peer} dev {interface}\n"
        machines.run("ip", "-batch", "-", node=name, given=commands)
