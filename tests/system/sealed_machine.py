"""Runs a command on a machine whose network leads nowhere, and prints as JSON what it has tried to reach.

    unshare --net --uts python -m tests.system.sealed_machine FOLDER COMMAND...

The machine has an address, default routes and a name that only DNS could know. Its cable ends at an interface that
records and answers nothing. strace adds connections that send no packet over it: to the own address, or by UDP.
"""

from __future__ import annotations

import contextlib
import ipaddress
import json
import os
import re
import socket
import subprocess
import sys
from pathlib import Path

from tests.system.ray_watch import niceness, oom_scores

NETWORK = """
link set lo up
link add lan type veth peer name end
link set lan up
link set end up
address add 192.0.2.10/24 dev lan
neighbour add 192.0.2.254 lladdr 02:00:00:00:00:01 dev lan
route add default via 192.0.2.254
"""
NETWORK_6 = """
address add 2001:db8::10/64 dev lan nodad
neighbour add 2001:db8::fe lladdr 02:00:00:00:00:01 dev lan
route add default via 2001:db8::fe
"""
ALL_PROTOCOLS = 3
CALL = re.compile(r'connect\(.*?sin6?_port=htons\((\d+)\).*?"([0-9a-f.:]+)"')


def destination(frame: bytes) -> str | None:
    """Return where an Ethernet frame goes; None for what the kernel sends by itself to set up IPv6."""
    kind = frame[12:14].hex()
    if kind == "86dd":
        return (
            str(ipaddress.ip_address(frame[38:54])) if frame[20] in (socket.IPPROTO_TCP, socket.IPPROTO_UDP) else None
        )
    return str(ipaddress.ip_address(frame[30:34] if kind == "0800" else frame[38:42]))  # IPv4, or else ARP


def connections(trace: str) -> list[tuple[str, int]]:
    """Return host and port of each connection in the output of strace."""
    return sorted({(host.removeprefix("::ffff:"), int(port)) for port, host in CALL.findall(trace)})


def main(folder: str, *command: str) -> None:
    """Build the network, and run the command in it."""
    os.environ["RES_OPTIONS"] = "timeout:1 attempts:1"  # no name server answers
    for kind in ("net", "uts"):
        assert os.readlink(f"/proc/self/ns/{kind}") != os.readlink(f"/proc/{os.getppid()}/ns/{kind}"), "use unshare"
    network = NETWORK + (NETWORK_6 if Path("/proc/net/if_inet6").exists() else "")
    subprocess.run(["ip", "-batch", "-"], input=network, text=True, check=True)
    socket.sethostname("sealed")
    trace, nice, scores, packets = Path(folder, "trace"), {}, {}, set()
    tracer = ["strace", "--follow-forks", "--seccomp-bpf", "--trace=connect", "--signal=none", f"--output={trace}"]
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ALL_PROTOCOLS)) as cable:
        cable.bind(("end", 0))
        cable.setblocking(False)
        with subprocess.Popen([*tracer, *command], stdout=sys.stderr) as process:
            while process.poll() is None:
                if not nice and any(path.stat().st_size for path in Path(folder).glob("*/metrics.jsonl")):
                    nice = {title: sorted(values) for title, values in niceness(process.pid).items()}
                    scores = oom_scores(process.pid)
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(0.2)
        with contextlib.suppress(BlockingIOError):
            while True:
                packets.add(destination(cable.recv(2048)))
    found = {"packets": sorted(filter(None, packets)), "connections": connections(trace.read_text()), "niceness": nice}
    sys.stdout.write(json.dumps(found | {"oom_scores": scores}))
    sys.exit(process.returncode)


if __name__ == "__main__":
    main(*sys.argv[1:])
