"""The machines of a hosted run change to the next release one by one, as docs/howto/upgrade.md says."""

from __future__ import annotations

import json
import os
import shutil

from actors.interface.errors import OWN_PACKAGES
from actors.transport.wire.levels import NEWEST_LEVEL
from benchmarks.testbed.netlab.lab import ROOT
from tests.system.conftest import STARTUP
from tests.system.fork_server import ADDRESS

NEXT = NEWEST_LEVEL + 1


def next_release(tree):
    """Copy the sources, and add a level at which each commit has a further field that voters sign."""
    for package in (*OWN_PACKAGES, "cluster_configs"):
        shutil.copytree(ROOT / package, tree / package)
    (tree / "tests").symlink_to(ROOT / "tests")  # for its fork server
    for file, before, added in (
        ("transport/wire/levels.py", "def speaks", f"NEWEST_LEVEL = {NEXT}\n"),
        ("steps/consensus/decision.py", "def is_barred", "parent: bytes = field(default=b'', metadata=ADDED)\n    "),
        ("steps/planning/commit_proposal.py", "level=", f"parent=decision.digest * (decision.level >= {NEXT}), "),
    ):
        text = (tree / "actors" / file).read_text()
        assert text.count(before) == 1
        (tree / "actors" / file).write_text(text.replace(before, added + before))
    return tree


def with_forks(friend, tree, server):
    friend._environment |= {ADDRESS: server, "PYTHONPATH": f"{STARTUP}{os.pathsep}{tree}"}


def upgrade_without_losing_a_step(friends, newer, newer_server):
    olga, ada, bo = friends.friends
    for one in (ada, olga, bo):
        if one is bo:
            assert "needs a newer release at Bo." in olga.run("upgrade", "club", "--raise", code=2)
        one.shut_down()
        one.install(newer)
        if one is not bo:  # this once, he starts every process as users would
            with_forks(one, newer, newer_server)
        one.switch_on()
        friends.train_until(len(friends.steps()) + 6)
    with_forks(bo, newer, newer_server)
    assert f"goes on at level {NEXT}" in olga.run("upgrade", "club", "--raise")
    friends.train_until(len(friends.steps()) + 6)

    steps = [one["step"] for one in friends.steps()]
    assert steps == list(range(len(steps)))
    events = {json.loads(line)["kind"] for line in olga.said("outputs/club/events.jsonl").split("\n")[:-1]}
    assert "level" in events
    assert not events & {"returned", "disputed", "work-disputed", "part-refused", "disk"}


def check_that_the_old_release_is_refused(olga):
    """Her machine has to be off, and is off again afterwards, with the newer release."""
    vote = (olga.site_folder / "Olga" / "vote").read_bytes()
    assert b"parent" in vote
    upgraded = dict(olga._environment)
    olga.install(ROOT)
    assert "Install a newer Tessera" in olga.run("verify", "outputs/club", code=2)
    assert olga.spawn(olga.command, "older.txt").wait(300) != 0
    assert f"failed: Olga cannot start: the run is at level {NEXT}" in " ".join(olga.said("older.txt").split())
    assert (olga.site_folder / "Olga" / "vote").read_bytes() == vote
    olga._environment = upgraded
