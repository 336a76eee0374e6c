"""A machine with the last release and those with this tree refuse each other, until it upgrades."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from actors.interface.errors import OWN_PACKAGES
from actors.transport.connections.version import SOFTWARE
from actors.transport.security.identity import Identity
from benchmarks.testbed.loopback_club import loopback_club
from tests.releases.labs import HOST, LOSSES, RELAY, STOPPED_AFTER, TRAINING, site_folder, unpack_labs
from tests.system.conftest import ROOT, STARTUP
from tests.system.fork_server import ADDRESS

pytestmark = pytest.mark.system

RELEASE = "61abd324d"
VERSION = "0.13.0"


def checked_out(release: str, folder: Path) -> Path:
    command = ["git", "archive", release, *OWN_PACKAGES, "cluster_configs"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip("this checkout lacks the history of the repository")
    folder.mkdir()
    subprocess.run(["tar", "x", "-C", folder], input=archive.stdout, check=True)
    return folder


def test_a_lab_with_the_last_release_is_told_what_to_install_and_then_loses_no_step(tmp_path, forking):
    release = checked_out(RELEASE, tmp_path / "release")
    homes = unpack_labs(TRAINING, tmp_path)
    key = Identity.load_or_create(site_folder(homes[HOST]) / HOST).peer_id
    with loopback_club(homes, forking) as club:
        club.consents = False
        east, north, _ = club.friends
        upgraded = dict(east._environment)
        del east._environment[ADDRESS]  # the fork server has this tree's code
        east._environment["PYTHONPATH"] = f"{STARTUP}{os.pathsep}{release}"
        north.spawn(["relay", key, "--listen", RELAY], "relay.txt")  # the tickets have its port
        for lab in club.friends:
            lab.command = ["host" if lab is north else "join"]
            lab.switch_on()

        def has_said(lab, *texts):
            return all(text in " ".join(lab.said().split()) for text in texts)

        club.wait(lambda: has_said(north, f"has Tessera {VERSION}", f"Both need {SOFTWARE}"), "the advice at the host")
        club.wait(lambda: has_said(east, SOFTWARE, VERSION), "the advice at the lab with the last release")
        assert len(north.steps("labs")) == STOPPED_AFTER, "only that lab has its stage"

        east.shut_down()
        east._environment = upgraded
        east.switch_on()
        steps = STOPPED_AFTER + 3
        club.wait(lambda: len(north.steps("labs")) >= steps, "the next steps")
        trained = north.steps("labs")[:steps]
    assert [step["step"] for step in trained] == list(range(steps))
    assert [step["loss"] for step in trained] == pytest.approx(LOSSES[:steps], abs=1e-5)
