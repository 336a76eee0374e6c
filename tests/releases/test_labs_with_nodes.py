"""A stored founding of labs with several nodes opens, and signatures of cuts keep their meaning."""

from __future__ import annotations

import subprocess

from actors.transport.security.identity import Identity
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.formats.notice import Notice
from orchestrator.club.log.changes import CutAnew, Intention
from orchestrator.club.switching.cuts import approved_plan, own_seats, with_own_seats
from orchestrator.club.switching.job_nodes import Node
from orchestrator.config.run_config import RunConfig
from tests.releases.conftest import FOLDER
from tests.releases.labs import log_in, site_folder
from tests.releases.switched_labs import unpack_switched_labs


def digest_of(club):
    return Intention((CutAnew(approved_plan(club).cuts, {}, 0.52, 2, 1.0),)).digest


def test_a_lab_starts_its_two_stored_keys_on_two_nodes(tmp_path, monkeypatch):
    archive = FOLDER / "labs_with_nodes" / "approved.tar.xz"
    subprocess.run(["tar", "--no-same-owner", "-xJf", archive, "-C", tmp_path], check=True)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "B"))
    club = ClubFolder.find("labs")
    assert digest_of(club) == "19765adb8afd2c4032138b3c93b970d9"
    for seat in own_seats(club.notice, "B"):
        assert Identity.load_or_create(club.folder / seat.name).peer_id == seat.peer_id
    mesh = with_own_seats(RunConfig(), club.notice, "B", [Node("x"), Node("y")]).mesh
    assert (mesh.participants, mesh.nodes) == (["B", "B-2"], ["x", "y"])


def test_a_stored_founding_keeps_the_cores_that_a_lab_has_declared(tmp_path):
    archive = FOLDER / "labs_with_nodes" / "cores.tar.xz"
    subprocess.run(["tar", "--no-same-owner", "-xJf", archive, "-C", tmp_path], check=True)
    notice = Notice.parse((tmp_path / "notice.json").read_bytes(), (tmp_path / "ca.pem").read_bytes())
    assert {seat.cores for seats in notice.labs.nodes_of("west") for seat in seats} == {64}


def test_the_cuts_of_release_ef80db7c_keep_their_digest_and_their_one_node(tmp_path, monkeypatch):
    home = unpack_switched_labs(tmp_path)["south"]
    log_in(home, monkeypatch)
    club = ClubFolder.at(site_folder(home))
    assert digest_of(club) == "ae26911b3eab0124395fb075c53d5dc6"
    mesh = with_own_seats(RunConfig(), club.notice, "south", [Node("x"), Node("y")]).mesh
    assert (mesh.participants, mesh.nodes) == (["south", "south-2"], [])
