"""A real Slurm with two nodes on this machine. It needs root, and Debian's slurmctld, slurmd, slurm-client and munge.

Each node has its own network, host name, processes and `/var/tmp`, and all share the other folders. A cable joins the
nodes. Their default routes end at an interface that only counts packets.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

import psutil

from tests.system.conftest import HANGS_S, wait_for

ADDRESSES = {"node1": "192.0.2.1", "node2": "192.0.2.2"}
PROGRAMS = ("slurmctld", "slurmd", "sbatch", "munged", "ip", "unshare", "nsenter")
SCRATCH = "/var/tmp"
CONFIG = """
ClusterName=tests
SlurmctldHost=node1
SlurmUser=root
AuthInfo=socket={folder}/munge.socket,cred_expire=5
StateSaveLocation={folder}/state
SlurmdSpoolDir={scratch}/spool
SlurmctldPidFile={scratch}/slurmctld.pid
SlurmdPidFile={scratch}/slurmd.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/%n.log
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=1,batch_sched_delay=0
PreemptType=preempt/partition_prio
PreemptMode=CANCEL
KillWait={kill_wait_s}
MessageTimeout=60
SlurmdTimeout=0
NodeName=node1 NodeAddr=192.0.2.1 CPUs=16 RealMemory=65536
NodeName=node2 NodeAddr=192.0.2.2 CPUs=16 RealMemory=65536
PartitionName=usual Nodes=ALL Default=YES PriorityTier=1 GraceTime=600
PartitionName=spare Nodes=ALL PriorityTier=1
PartitionName=requeuing Nodes=ALL PriorityTier=1 PreemptMode=REQUEUE
PartitionName=urgent Nodes=ALL PriorityTier=2
"""
"""With `linuxproc`, every process of a job gets its signals. A requeued job waits as long as `cred_expire` says."""
NETWORK = """
link set lo up
link set lan up
address add {address}/24 dev lan
link add out type veth peer name nowhere
link set out addrgenmode none up
link set nowhere addrgenmode none up
address add 198.51.100.1/24 dev out
neighbour add 198.51.100.254 lladdr 02:00:00:00:00:01 dev out
route add default via 198.51.100.254
"""
INIT = "hostname $0 && mount --bind $1 /etc/hosts && mount -t tmpfs none $2 && echo ready && read line"


def why_no_slurm() -> str:
    """Return why this machine cannot have such a cluster; empty if it can."""
    if missing := [name for name in PROGRAMS if not shutil.which(name)]:
        return f"slurm: {', '.join(missing)} is not installed"
    tried = subprocess.run(["unshare", "--net", "--pid", "--fork", "--mount-proc", "true"], capture_output=True)
    return "slurm: namespaces need root" if tried.returncode else ""


class Machines:
    """Runs commands on nodes with namespaces of their own, in `home` and with `environment`."""

    def __init__(self, folder: Path, environment: Mapping[str, str]) -> None:
        self.folder = folder
        self.home = folder / "home"
        self.home.mkdir()
        own = {"HOME": str(self.home), "TMPDIR": SCRATCH, "SLURM_CONF": str(folder / "slurm.conf")}
        self.environment = {**environment, **own}
        self._holders: dict[str, subprocess.Popen[str]] = {}
        self._inits: dict[str, int] = {}
        (folder / "hosts").write_text("127.0.0.1 localhost\n")

    def make_node(self, name: str) -> None:
        """Start a node without a network."""
        namespaces = ["--net", "--uts", "--pid", "--mount-proc", "--fork", "--kill-child"]
        command = ["unshare", *namespaces, "bash", "-c", INIT, name, str(self.folder / "hosts"), SCRATCH]
        holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._holders[name] = holder
        assert holder.stdout.readline() == "ready\n"
        [init] = psutil.Process(holder.pid).children()
        self._inits[name] = init.pid

    def add_name(self, name: str, address: str) -> None:
        """Let all nodes resolve a host name."""
        with (self.folder / "hosts").open("a") as hosts:
            hosts.write(f"{address} {name}\n")

    def lay_cable(self, node: str, interface: str, others: Machines, other_node: str, other_interface: str) -> None:
        """Join a node to one of these or of other machines. Both interfaces are still down."""
        near = [interface, "netns", str(self._inits[node])]
        far = [other_interface, "netns", str(others._inits[other_node])]
        subprocess.run(["ip", "link", "add", *near, "type", "veth", "peer", "name", *far], check=True)

    def command(self, *words: str, node: str = "node1") -> list[str]:
        """Return the command line that runs a program on a node."""
        namespaces = ["--net", "--uts", "--pid", "--mount"]
        return ["nsenter", f"--target={self._inits[node]}", *namespaces, "env", "-C", str(self.home), *words]

    def run(self, *words: str, node: str = "node1", given: str = "", check: bool = True) -> str:
        """Run a program on a node, and return its output."""
        command = self.command(*words, node=node)
        done = subprocess.run(
            command, input=given, env=self.environment, capture_output=True, text=True, timeout=HANGS_S
        )
        assert done.returncode == 0 or not check, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout

    def processes(self, node: str) -> list[str]:
        """Return the command lines of a node's processes, without those of the cluster itself."""
        found = []
        for process in self._started_on(node):
            with contextlib.suppress(psutil.Error):
                if process.cmdline() and not process.name().startswith(("slurm", "munged")):
                    found.append(" ".join(process.cmdline()))
        return found

    def _started_on(self, node: str) -> list[psutil.Process]:
        own = os.readlink(f"/proc/{self._inits[node]}/ns/pid")
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{process.pid}/ns/pid") == own and process.pid != self._inits[node]:
                    found.append(process)
        return found

    def close(self) -> None:
        """End the nodes with all their processes."""
        for holder in self._holders.values():
            holder.communicate("\n", timeout=HANGS_S)


class SlurmCluster(Machines):
    """The nodes of `ADDRESSES`, with Slurm."""

    def start(self, kill_wait_s: int) -> None:
        """Make the nodes, and return when both take jobs. SIGKILL follows a job's SIGTERM after `kill_wait_s`."""
        folder = self.folder
        (folder / "slurm.conf").write_text(CONFIG.format(folder=folder, scratch=SCRATCH, kill_wait_s=kill_wait_s))
        (folder / "state").mkdir()
        for name, address in ADDRESSES.items():
            self.add_name(name, address)
            self.make_node(name)
        self.lay_cable("node1", "lan", self, "node2", "lan")
        for name, address in ADDRESSES.items():
            self.run("ip", "-batch", "-", node=name, given=NETWORK.format(address=address))
        (folder / "munge.key").write_bytes(secrets.token_bytes(128))
        files = [f"--{kind}-file={folder}/munge.{kind}" for kind in ("key", "log", "pid", "seed")]
        self.run("munged", "--force", f"--socket={folder}/munge.socket", *files)
        self.run("slurmctld")
        for name in ADDRESSES:
            self.run("slurmd", node=name)
        wait_for(lambda: self.run("sinfo", "-h", "-N", "-p", "usual", "-o", "%t").split() == ["idle"] * 2, "idle nodes")

    def cut_power(self, node: str) -> None:
        """Let a node fall silent, and end its processes. Nobody gets a word or a reset from it."""
        self._set_cables(node, "down")
        for process in self._started_on(node):
            with contextlib.suppress(psutil.Error):
                process.kill()

    def mark_down(self, node: str) -> None:
        """Do what Slurm does when a node has been silent for its `SlurmdTimeout`."""
        self.run("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=silent")

    def boot(self, node: str) -> None:
        """Bring a node back after `cut_power` and `mark_down`."""
        self._set_cables(node, "up")
        self.run("slurmd", "-c", node=node)
        self.run("scontrol", "update", f"NodeName={node}", "State=RESUME")

    def _set_cables(self, node: str, state: str) -> None:
        for link in json.loads(self.run("ip", "-json", "link", node=node)):
            if link["ifname"].startswith(("lan", "wan")):
                self.run("ip", "link", "set", link["ifname"], state, node=node)

    def submit(self, *arguments: str) -> str:
        """Call sbatch, and return the job's id."""
        return self.run("sbatch", "--parsable", *arguments).strip()

    def job(self, number: str) -> dict[str, str]:
        """Return the fields of a job."""
        words = self.run("scontrol", "--oneliner", "show", "job", number).split()
        return dict(word.partition("=")[::2] for word in words)

    def packets_to_others(self) -> int:
        """Return how many packets the nodes have sent to any other machine."""
        shown = (self.run("ip", "-json", "-stats", "link", "show", "out", node=name) for name in ADDRESSES)
        return sum(json.loads(text)[0]["stats64"]["tx"]["packets"] for text in shown)


@contextlib.contextmanager
def slurm_cluster(folder: Path, environment: Mapping[str, str], kill_wait_s: int = 600) -> Iterator[SlurmCluster]:
    """Yield a cluster that takes jobs."""
    with contextlib.closing(SlurmCluster(folder, environment)) as cluster:
        cluster.start(kill_wait_s)
        yield cluster
