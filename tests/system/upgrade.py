"""The machines of a club change to the next release, as docs/howto/upgrade.md says."""

from __future__ import annotations

import json
import os
import shutil

from actors.interface.errors import OWN_PACKAGES
from actors.transport.connections.version import PROTOCOL
from benchmarks.testbed.netlab.lab import ROOT
from tests.system.conftest import STARTUP
from tests.system.fork_server import ADDRESS

NEXT = "99.0.0"


def next_release(tree):
    """Copy the sources, and give them a later version with the next protocol."""
    for package in (*OWN_PACKAGES, "cluster_configs"):
        shutil.copytree(ROOT / package, tree / package)
    (tree / "tests").symlink_to(ROOT / "tests")  # for its fork server
    with (tree / "actors/transport/connections/version.py").open("a") as file:
        file.write(f"PROTOCOL = {PROTOCOL + 1}\nSOFTWARE = {NEXT!r}\n")
    return tree


def with_forks(friend, tree, server):
    friend._environment |= {ADDRESS: server, "PYTHONPATH": f"{STARTUP}{os.pathsep}{tree}"}


def upgrade_without_losing_a_step(friends, newer, newer_server):
    """Ada is first, so the run waits for her stage until the others have followed."""
    olga, ada, bo = friends.friends
    for friend in (ada, olga, bo):
        friend.shut_down()
        friend.install(newer)
        if friend is not bo:  # this once, he starts every process as users would
            with_forks(friend, newer, newer_server)
        friend.switch_on()
        if friend is ada:
            friends.wait(lambda: ada.has_said(NEXT) and olga.has_said(NEXT), "the advice at both sides")
    with_forks(bo, newer, newer_server)
    friends.train_until(len(friends.steps()) + 6)

    steps = [record["step"] for record in friends.steps()]
    assert steps == list(range(len(steps)))
    events = {json.loads(line)["kind"] for line in olga.said("outputs/club/events.jsonl").split("\n")[:-1]}
    assert not events & {"returned", "disputed", "work-disputed", "part-refused", "disk"}
