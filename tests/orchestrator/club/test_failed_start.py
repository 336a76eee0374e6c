"""A founder's reason reaches the host's command, with the identity that her connection has proved."""

from __future__ import annotations

from actors.participant.storage.state_dir import CORRECTIONS
from orchestrator.club import guest
from orchestrator.club.folder.host_record import Training
from orchestrator.club.life import events as life
from orchestrator.club.network.lobby import MAX_FAILURE, left_corrections


def test_the_host_reads_a_short_and_printable_reason(under_way, monkeypatch):
    training = Training.find("club")
    folder = training.folder
    authority = training.owner().ca_pem

    def deliver(greeter, address, correction, network):
        (folder / CORRECTIONS).mkdir(exist_ok=True)
        (folder / CORRECTIONS / greeter.identity.peer_id).write_bytes(correction.to_bytes())

    monkeypatch.setattr(guest, "correct", deliver)
    under_way.guest("Ada")._execute(life.Correct("host", False, "No\x1b room." + 1000 * "!"))
    (shown,) = left_corrections(folder, authority)
    assert shown.failure.startswith("No room.") and len(shown.failure) <= MAX_FAILURE
    assert [one.name for one in shown.notice.founders if one.peer_id == shown.peer_id] == ["Ada"]
    assert shown.notice.is_first
