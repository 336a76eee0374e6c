"""The machines of a hosted run change to the next release one by one, as docs/howto/upgrade.md says."""

from __future__ import annotations

import os
import shutil

import pytest

from actors.interface.errors import OWN_PACKAGES
from actors.transport.wire.levels import NEWEST_LEVEL
from benchmarks.testbed.netlab.club import club
from benchmarks.testbed.netlab.lab import ROOT, unavailable
from tests.orchestrator.data.chat.models import model_folder
from tests.sharding.pretrained.models import save_model
from tests.system.conftest import STARTUP
from tests.system.fork_server import ADDRESS, fork_server

WHY_NOT = unavailable(nat=True)
pytestmark = [pytest.mark.system, pytest.mark.skipif(bool(WHY_NOT), reason=f"netlab: {WHY_NOT}")]
NEXT = NEWEST_LEVEL + 1
OWN = "model.pretrained=./model"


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


def test_a_hosted_run_changes_its_release_and_its_level_without_losing_a_step(tmp_path, forking):
    newer, source = next_release(tmp_path / "next"), tmp_path / "model"
    save_model(source, "llama 2", num_hidden_layers=6, vocab_size=512, tie_word_embeddings=True)
    model_folder(source)
    with (
        fork_server(newer) as newer_server,
        club(tmp_path, ["Olga", "Ada", "Bo"], up_mbps=20, variables=forking) as friends,
    ):
        olga, ada, bo = friends.friends
        for one in friends.friends:
            shutil.copytree(source, one.folder / "model")
        friends.begin(OWN, "codec.name=dense", "train.seq_len=128", "train.steps=5000")
        friends.invite(ada, OWN)
        friends.invite(bo, OWN)
        friends.train_until(3)
        for one in (ada, olga, bo):
            if one is bo:
                assert "needs a newer release at Bo." in olga.run("upgrade", "club", "--raise", code=2)
            one.shut_down()
            one.install(newer)
            if one is not bo:  # from now on, he starts every process as users would
                one._environment |= {ADDRESS: newer_server, "PYTHONPATH": f"{STARTUP}{os.pathsep}{newer}"}
            one.switch_on()
            friends.train_until(len(friends.steps()) + 6)
        assert f"goes on at level {NEXT}" in olga.run("upgrade", "club", "--raise")
        friends.train_until(len(friends.steps()) + 6)
        olga.shut_down()

        steps = [one["step"] for one in friends.steps()]
        assert steps == list(range(len(steps)))
        events = {one["kind"] for one in friends.report()["events"]}
        assert "level" in events
        assert not events & {"returned", "disputed", "work-disputed", "part-refused", "disk"}
        olga.run("verify", "outputs/club")

        vote = (olga.site_folder / "Olga" / "vote").read_bytes()
        assert b"parent" in vote
        olga.install(ROOT)
        assert "Install a newer Tessera" in olga.run("verify", "outputs/club", code=2)
        assert olga.spawn(olga.command, "older.txt").wait(300) != 0
        assert f"failed: Olga cannot start: the run is at level {NEXT}" in " ".join(olga.said("older.txt").split())
        assert (olga.site_folder / "Olga" / "vote").read_bytes() == vote
