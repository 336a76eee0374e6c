"""`tessera revoke` gives every participant statements that the run's owner has signed."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import ray

from actors.interface.status import VoteStatus
from actors.membership.state.statements import Revocation, StatementSigner
from actors.participant.storage.state_dir import DOOR
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Owner
from orchestrator.cli.main import main
from orchestrator.open_run.admission.door import Applicant, DoorState, Entry
from orchestrator.open_run.admission.files import DoorFiles
from orchestrator.tickets.operate import owner as module
from tests.actors.transport.helpers import RUN, invite


def test_participants_get_signed_revocations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    owner, told = Owner.create(tmp_path / "owner"), list[list[bytes]]()
    actor = SimpleNamespace(revoke=SimpleNamespace(remote=told.append))
    status = SimpleNamespace(
        participants=[SimpleNamespace(name="amber-otter")], authority="", contributors=(), refused={}, votes=[]
    )
    connection = SimpleNamespace(run_id=RUN, status=lambda: status, actors=lambda: {"a": actor, "b": actor})

    @contextlib.contextmanager
    def connect(run_id: str, address: str, *, as_owner: bool) -> Iterator[SimpleNamespace]:
        yield connection

    monkeypatch.setattr(module, "connect", connect)
    monkeypatch.setattr(ray, "get", lambda answer, timeout: answer)
    assert main(["revoke", RUN, "amber-otter", "calm-crane", "--owner", str(tmp_path / "owner")]) == 0
    said = capsys.readouterr().out
    assert "amber-otter is removed from the run" in said and "calm-crane does not take part now" in said
    crypto = RunCrypto(invite(owner, tmp_path, "ann"), RUN)
    signer = StatementSigner(RUN, crypto, crypto.credential)
    assert len(told) == 2
    for statements in told:
        read = [signer.read(wire) for wire in statements]
        assert [one.name for one in read if isinstance(one, Revocation)] == ["amber-otter", "calm-crane"]


def test_a_mistyped_ban_in_an_open_run_is_named_and_no_ticket_is_advised(tmp_path, monkeypatch, capsys):
    owner = Owner.create(tmp_path / "owner")
    (owner.folder / DOOR).mkdir()
    DoorFiles(owner.folder / DOOR).save(DoorState(entries=[Entry(Applicant("1", "2", "Bob", ""), 1, 0.0)]))
    status = SimpleNamespace(participants=[], authority="", contributors=(), refused={}, votes=[])
    connection = SimpleNamespace(run_id=RUN, status=lambda: status, actors=dict)
    monkeypatch.setattr(module, "connect", lambda *_, **__: contextlib.nullcontext(connection))
    assert main(["revoke", RUN, "Bpb", "bob", "--owner", str(owner.folder)]) == 0
    mistyped, right = capsys.readouterr().out.splitlines()
    assert mistyped.endswith("may ban only the name. Did you mean Bob?")
    assert right.endswith("cannot join. The ban is for good.")


@pytest.mark.parametrize(("voters", "pauses"), [(["ann", "lab_bo"], True), (["ann", "cy", "lab_bo"], False)])
def test_a_revocation_that_costs_the_quorum_says_so(tmp_path, monkeypatch, capsys, voters, pauses):
    owner = Owner.create(tmp_path / "owner")
    votes = [VoteStatus(name, name, 0, "") for name in voters]
    status = SimpleNamespace(participants=votes, authority="", contributors=(), refused={}, votes=votes, quorum=2)
    connection = SimpleNamespace(run_id=RUN, status=lambda: status, actors=dict)
    monkeypatch.setattr(module, "connect", lambda *_, **__: contextlib.nullcontext(connection))
    assert main(["revoke", RUN, "lab", "--owner", str(owner.folder)]) == 0
    said = capsys.readouterr().out
    assert ("leaves 1 of 2 votes" in said) == (f"`tessera remove-voters {RUN} lab_bo`" in said) == pauses
