"""All that the club of release 1b89c488 has stored opens, and its log goes on."""

from __future__ import annotations

import json
import shutil

import pytest

from actors.keeping.choice import Disk, stage_copies
from actors.participant.storage.acceptor_file import AcceptorFile
from actors.participant.storage.kept_folder import KeptFolder
from actors.participant.storage.state_dir import KEPT, state_folder
from checkpoint import mailbox
from checkpoint.format.seal import OWNER
from orchestrator.club.folder.remembered import remembered_join
from orchestrator.club.formats.tickets import is_of_club
from orchestrator.club.log.head import later_head, stored_head
from orchestrator.tickets.ticket import Ticket
from orchestrator.trustees.key_folder import KeyFolder
from orchestrator.trustees.stored_runs import StoredRuns
from tests.orchestrator.club.homes import Homes, Machines
from tests.releases.clubs import HOST, INVITED, PEOPLE, WITH_LOG, site_folder, unpack_club

REQUEST = "rqay-bv7i-w3od-wwf3-obmm"


@pytest.fixture
def homes(tmp_path, monkeypatch):
    return Homes(unpack_club(WITH_LOG, tmp_path), monkeypatch)


def test_each_member_has_the_proven_log_a_vote_and_a_key_of_the_whole_checkpoint(homes):
    disks = []
    for name in PEOPLE:
        site = site_folder(homes.at(name))
        kept = KeptFolder(str(site / KEPT), 0)
        kept.scan({})
        assert not kept.damaged
        disks.append(Disk(name, kept.files))
        state = stored_head(site).state
        assert (state.entry, state.answering, state.notice.level) == (5, 1, 12)
        mail = mailbox.listed(kept.store, mailbox.LOG)
        assert later_head(kept.store, mail, None, [state.charter.authority]).state == state
        assert AcceptorFile(site / name / "vote", "club").read().decision.level == 12
        manifest = kept.manifests[max(kept.manifests)]
        assert StoredRuns(kept.store).doubt(manifest, str) is None
        assert str(KeyFolder.load(OWNER if name == HOST else name).key.public) in manifest.seal.trustees
    assert stage_copies(manifest, disks) == (2, 2, 2)
    assert is_of_club(Ticket.decode((homes.folders[INVITED] / "ticket.txt").read_text()).settings)


def test_the_report_the_files_and_the_backup_open(homes, capsys):
    assert json.loads(homes.run(capsys, "verify", "outputs/club", "--json"))["steps"] == 10
    lines = homes.run(capsys, "contribute").splitlines()
    assert any("garden.jsonl" in line and "accepted" in line for line in lines)
    assert any("kitchen.jsonl" in line and "waits for the host" in line for line in lines)
    home = homes.at("Ada")
    state = stored_head(site_folder(home)).state
    key = KeyFolder.load("Ada").key.public
    shutil.rmtree(state_folder())
    homes.run(capsys, "restore", "club.backup")
    assert (stored_head(site_folder(home)).state, KeyFolder.load("Ada").key.public) == (state, key)
    assert remembered_join("club", [])[0] == (home / "ticket.txt").read_text().strip()


@pytest.mark.slow
def test_the_host_resumes_the_run_and_the_open_request_becomes_the_next_entry(homes, capsys):
    assert homes.start_host().serve.only
    homes.at("Bo")
    homes.run(capsys, "trustee", "approve", "--request", REQUEST)
    Machines(homes).settle(100)  # unpacked keys count as restored, and recover their votes one after the other
    for name in PEOPLE:
        state = stored_head(site_folder(homes.at(name))).state
        assert (state.entry, state.charter.admission) == (6, "trustees")
