"""What a lab's commands refuse and keep on its login node. The club is that of a release, and has one cut."""

import re

import pytest

from actors.participant.storage.state_dir import KEPT
from checkpoint import mailbox
from checkpoint.catalog import checkpoint_ids
from checkpoint.format.names import CheckpointId
from checkpoint.kept import end_wishes, wish_for
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.sealing.requests import KeyRequest
from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from orchestrator.club import job_end
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.stored_state import mark_finished
from orchestrator.club.switching.cuts import approved_plan
from orchestrator.club.switching.tidying import Tidying
from tests.checkpoint.support.small_checkpoint import save
from tests.releases.labs import HOST, TRAINING, log_in, site_folder, unpack_labs

pytestmark = pytest.mark.slow


@pytest.fixture
def homes(tmp_path, monkeypatch):
    monkeypatch.setattr(job_end, "exchange_at_relays", lambda club, network: False)
    return unpack_labs(TRAINING, tmp_path)


def refusal(capsys, *arguments):
    assert main(list(arguments)) == 2
    return " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize("flag", ["--name=x", "--account=x", "--allow-part=x", "--background", "--service"])
def test_join_at_the_hosting_lab_refuses_the_flags_that_it_cannot_follow(homes, monkeypatch, capsys, flag):
    log_in(homes[HOST], monkeypatch)
    monkeypatch.setattr("orchestrator.club.operate.hosting.host_command", lambda *given: pytest.fail("it has started"))
    assert f"Leave out {flag.removesuffix('=x')}." in refusal(capsys, "join", flag)


@pytest.mark.parametrize("by_name", [True, False], ids=["the club's name", "its store"])
def test_a_lab_that_has_missed_the_end_of_a_training_with_one_cut_exports_nothing(homes, monkeypatch, capsys, by_name):
    log_in(homes["east"], monkeypatch)
    club = ClubFolder.at(site_folder(homes["east"]))
    assert approved_plan(club) is None
    place = "labs" if by_name else club.url
    assert "has ended without" not in refusal(capsys, "export", place, "model")
    mark_finished(club.folder, club.notice)
    said = refusal(capsys, "export", place, "model")
    older = re.search(r"has ended without east.*--commit (\d+)", said)
    assert older and "has ended without" not in refusal(capsys, "export", place, "model", "--commit", older[1])


def test_a_waiting_lab_keeps_the_checkpoints_whose_export_it_or_another_lab_awaits(homes, tmp_path):
    notice = ClubFolder.at(site_folder(homes["east"])).notice
    store = Store.open(str(tmp_path / "waiting" / KEPT))
    store.put("kept-by-members", b"")
    manifests = {commit: save(store, CheckpointId(0, commit)) for commit in range(1, 8)}
    store.delete(path for id in checkpoint_ids(store) for path in store.files(id.folder) if path.endswith(".distcp"))
    wish_for(store, CheckpointId(0, 1))
    asker = PrivateKey("south")
    signed, forged = (
        KeyRequest(manifests[commit].id, manifests[commit].digest, str(asker.public), asker.public).signed(key.sign)
        for commit, key in ((2, asker), (3, PrivateKey("somebody")))
    )
    mailbox.post(store, mailbox.REQUESTS, [("", signed.to_bytes()), ("", forged.to_bytes()), ("", b"no request")])

    def tidied():
        Tidying(tmp_path / "waiting").look(notice, 0.0, ())
        return {id.commit for id in checkpoint_ids(store)} & {1, 2, 3, 4}

    assert tidied() == {1, 2}
    end_wishes(store)
    assert tidied() == {2}
