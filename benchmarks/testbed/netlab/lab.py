"""Network namespaces joined by the router, made and removed by a test or benchmark."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

from benchmarks.testbed.netlab.nat import add_router, namespaces
from benchmarks.testbed.netlab.router import SiteConfig

ROOT = Path(__file__).resolve().parents[3]


def unavailable(*, nat: bool = False) -> str | None:
    """Why no lab can be built here, or None.

    nat: sites have routers.
    """
    if os.geteuid() != 0:
        return "needs root to make network namespaces"
    if shutil.which("ip") is None:
        return "needs the program `ip` (package iproute2)"
    if nat and shutil.which("iptables") is None:
        return "needs the program `iptables` (package iptables)"
    try:
        os.close(os.open("/dev/net/tun", os.O_RDWR))
    except OSError as error:
        return f"needs /dev/net/tun: {error.strerror}"
    probe = f"tsn{os.getpid()}-probe"
    made = subprocess.run(["ip", "netns", "add", probe], capture_output=True, text=True, check=False)
    if made.returncode:
        return f"cannot make a network namespace: {made.stderr.strip()}"
    subprocess.run(["ip", "netns", "del", probe], check=True)
    return None


@contextlib.contextmanager
def lab(*sites: SiteConfig, log: Path | None = None) -> Iterator[dict[str, int]]:
    """Namespaces with the sites' names, for the time of a with block; after it, the bytes of packets each has sent.

    log: the file in which the router notes how busy the lines are.
    """
    made: list[str] = []
    sent: dict[str, int] = {}
    try:
        for site in sites:
            for namespace in namespaces(site):
                subprocess.run(["ip", "netns", "add", namespace], check=True)
                made.append(namespace)
                subprocess.run(["ip", "-n", namespace, "link", "set", "lo", "up"], check=True)
            if site.nat:
                add_router(site)
        arguments = [json.dumps([asdict(site) for site in sites]), *([str(log)] if log else [])]
        with subprocess.Popen(
            [sys.executable, "-m", "benchmarks.testbed.netlab.router", *arguments],
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
            start_new_session=True,  # Linux shares processors out by sessions, and packets must not wait for the sites
        ) as router:
            try:
                assert router.stdout is not None
                assert router.stdout.readline() == "READY\n"
                yield sent
            finally:
                router.terminate()
                sent.update(json.loads(router.communicate(timeout=20)[0] or "{}"))
    finally:
        for namespace in made:
            subprocess.run(["ip", "netns", "del", namespace], check=False)


def sent_and_received(site: SiteConfig) -> int:
    """Return the bytes of all packets that have passed a site's line."""
    command = ["ip", "-n", site.edge, "-s", "-j", "link", "show", "wan"]
    (found,) = json.loads(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
    return int(found["stats64"]["rx"]["bytes"]) + int(found["stats64"]["tx"]["bytes"])


def inside(namespace: str | None, *arguments: str) -> list[str]:
    """A command line that runs Python in a namespace, or here for None."""
    prefix = [] if namespace is None else ["ip", "netns", "exec", namespace]
    return [*prefix, sys.executable, *arguments]
