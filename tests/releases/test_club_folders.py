"""Everything in the state folders of a released club opens, also at another path."""

from __future__ import annotations

import json

import pytest

from actors.keeping.choice import Disk, stage_copies
from actors.participant.storage.acceptor_file import AcceptorFile
from actors.participant.storage.kept_folder import KeptFolder
from actors.participant.storage.state_dir import KEPT
from actors.transport.security.identity import Identity
from checkpoint.format.seal import OWNER
from orchestrator.cli.main import main
from orchestrator.club.formats.notice import stored_notice
from orchestrator.club.formats.tickets import is_of_club
from orchestrator.tickets.ticket import Ticket
from orchestrator.trustees.key_folder import KeyFolder
from orchestrator.trustees.stored_runs import StoredRuns
from tests.releases.clubs import HOST, INVITED, MOMENTS, PEOPLE, site_folder, state_home, unpack_club


@pytest.fixture(params=MOMENTS)
def moment(request):
    return request.param


@pytest.fixture
def homes(moment, tmp_path):
    return unpack_club(moment, tmp_path)


def test_notices_votes_and_tickets_open(moment, homes):
    for name in PEOPLE:
        site = site_folder(homes[name])
        notice = stored_notice(site, (site / name / "ca.pem").read_bytes())
        assert notice.serves == (moment == "finished") and len(notice.founders) == 3
        vote = AcceptorFile(site / name / "vote", "club").read()
        assert vote.decision.view.member(Identity.load_or_create(site / name).peer_id).name == name
        assert vote.decision.level == 11
    assert is_of_club(Ticket.decode((homes[INVITED] / "ticket.txt").read_text().strip()).settings)


def test_the_newest_checkpoint_is_proven_whole_and_sealed_for_the_keys(moment, homes, monkeypatch):
    disks, keys = [], set()
    for name in PEOPLE:
        folder = KeptFolder(str(site_folder(homes[name]) / KEPT), 0)
        folder.scan({})
        assert not folder.damaged
        disks.append(Disk(name, folder.files))
        manifest = folder.manifests[max(folder.manifests)]
        assert manifest.id.commit == (40 if moment == "finished" else 10)
        assert StoredRuns(folder.store).doubt(manifest, lambda: "") is None
        monkeypatch.setenv("XDG_STATE_HOME", str(state_home(homes[name])))
        keys.add(str(KeyFolder.load(OWNER if name == HOST else name).key.public))
    assert stage_copies(manifest, disks) == (2, 2, 2)
    assert keys == set(manifest.seal.trustees)


def test_the_hosts_report_is_verified(homes, capsys):
    assert main(["verify", str(homes[HOST] / "outputs" / "club"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["steps"] > 10
