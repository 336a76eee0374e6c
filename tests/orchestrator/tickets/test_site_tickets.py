"""An invited site checks its tickets before it starts, as `tessera join` checks a pasted one."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, Owner
from orchestrator.cli.main import main
from orchestrator.config.invitation import RunData
from orchestrator.config.run_config import ConfigError
from orchestrator.tickets.invitations import write_invitation
from orchestrator.tickets.roster import ROSTER, read_roster
from orchestrator.tickets.site_tickets import site_genesis, site_specs
from orchestrator.tickets.ticket import Ticket
from tests.orchestrator.tickets.test_invitations import HOMES, config
from tests.releases.rosters import store_as_released


@pytest.fixture
def names(tmp_path, monkeypatch):
    """Invite twice to one run id, and give the folder `site` what the guide sends to the second site."""
    monkeypatch.chdir(tmp_path)
    first, second = write_invitation(config(), Path("invitation"), HOMES)
    write_invitation(config(), Path("other"), HOMES)
    shutil.copytree(f"invitation/{second.name}", f"site/{second.name}")
    shutil.copy(f"invitation/{ROSTER}", "site")
    return first.name, second.name


def site(name):
    return config("mesh.invitation_dir=site", f"mesh.participants=[{name}]")


def edit_roster(edit):
    path = Path("site", ROSTER)
    roster = json.loads(path.read_text())
    edit(roster)
    path.write_text(json.dumps(roster))


def edit_tickets(roster, **changes):
    tickets = roster["tickets"]
    tickets |= {name: replace(Ticket.from_stored(text), **changes).encode() for name, text in tickets.items()}


def test_an_invitation_is_a_ticket_without_a_secret_for_each_founder(names, tmp_path):
    roster = read_roster(Path("site"), verify=True)
    tickets = [Ticket.decode(text) for text in roster.tickets.values()]
    assert [(ticket.name, ticket.voucher.key) for ticket in tickets] == [(name, b"") for name in names]
    assert tickets[1].addresses == tuple(zip(names, HOMES, strict=True))

    folder = Path("site", names[1])
    certificate = (folder / "cert.pem").read_bytes()
    (folder / "cert.pem").unlink()
    tickets[1].redeem(Identity.load_or_create(folder))
    assert (folder / "cert.pem").read_bytes() == certificate


def test_whoever_reads_the_roster_cannot_join_with_its_tickets(names, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    assert main(["join", read_roster(Path("site"), verify=True).tickets[names[1]]]) == 2
    assert f"works only with the key that {names[1]} has" in " ".join(capsys.readouterr().err.split())


def test_a_site_gets_one_key_that_certifies_no_other_and_makes_no_guest(names):
    (spec,) = site_specs(site(names[1]))
    files = {path.name for path in Path("site").rglob("*") if path.is_file()}
    assert files == {ROSTER, "identity.key", "cert.pem", "ca.pem"}
    identity = Identity.load_or_create(Path(spec.folder))
    crypto = RunCrypto(identity, "r")
    assert crypto.certified(identity.peer_id, crypto.credential) and crypto.ticket(crypto.credential) == ""
    site_genesis(site(names[1])).check(Path("invitation/owner/ca.pem").read_text())


@pytest.mark.parametrize("is_released", [False, True])
@pytest.mark.parametrize(
    "edit",
    [
        lambda roster: roster["members"][0].update(peer_id="00" * 32),
        lambda roster: roster["members"][0].update(stage=1),
        lambda roster: roster.update(signature=""),
        lambda roster: roster.update(signature="no hex"),
    ],
    ids=["key", "stage", "no signature", "damaged signature"],
)
def test_founders_that_the_owner_has_not_signed_are_refused(names, edit, is_released):
    if is_released:
        store_as_released(Path("site"))
    site_specs(site(names[1]))
    edit_roster(edit)
    with pytest.raises(ConfigError, match="has not signed these participants"):
        site_specs(site(names[1]))


def test_the_roster_of_another_invitation_is_refused(names):
    shutil.copy(f"other/{ROSTER}", "site")
    with pytest.raises(ConfigError, match="has not signed these participants"):
        site_specs(site(names[1]))


@pytest.mark.parametrize(
    ("source", "why"),
    [("invitation/{0}/cert.pem", "of another participant"), ("other/{1}/cert.pem", "owner has not made it")],
)
def test_a_certificate_of_somebody_else_is_refused(names, source, why):
    shutil.copy(source.format(*names), f"site/{names[1]}")
    with pytest.raises(ConfigError, match=f"{names[1]} is damaged .*{why}"):
        site_specs(site(names[1]))


def test_an_expired_ticket_is_refused_until_the_owner_invites_again(names):
    owner = Owner.load(Path("invitation/owner"))
    identity = Identity.load_or_create(Path("invitation", names[1]))
    identity.install(owner.issue(identity.public_key, names[1], "r", days=-0.5), owner.ca_pem)
    everybody = config("mesh.invitation_dir=invitation")
    with pytest.raises(ConfigError, match=f"{names[1]}: This ticket has expired"):
        site_specs(everybody)
    write_invitation(config(), Path("invitation"), HOMES)
    assert (identity.peer_id, 1) in site_specs(everybody)[1].founders


def test_a_driver_needs_only_the_roster(names):
    shutil.rmtree(f"site/{names[1]}")
    assert [spec.name for spec in site_specs(site(names[1]))] == [names[1]]
    edit_roster(lambda roster: roster["members"][0].update(stage=1))
    with pytest.raises(ConfigError, match="has not signed these participants"):
        site_specs(site(names[1]))


@pytest.mark.parametrize(
    ("edit", "why"),
    [
        (lambda roster: roster.update(version=5, more=1), "a later version"),
        (lambda roster: edit_tickets(roster, settings={"train.steps": "many"}), "train.steps is no number"),
        (lambda roster: edit_tickets(roster, data=RunData("", "5", "")), "int expected"),
        (lambda roster: edit_tickets(roster, run_id="other"), "another participant or run"),
        (lambda roster: edit_tickets(roster, authority=b"x"), ""),
        (lambda roster: roster["tickets"].popitem(), "no ticket for"),
        (
            lambda roster: roster.update(tickets={name: text[:-9] for name, text in roster["tickets"].items()}),
            "missing",
        ),
        (lambda roster: roster["sealed"].pop("keys"), "sealed.keys"),
        (lambda roster: roster["sealed"]["keys"].update(owner="x"), ""),
    ],
    ids=["version", "setting", "data", "run", "authority", "no ticket", "cut ticket", "no keys", "damaged key"],
)
def test_a_roster_that_cannot_be_understood_is_refused(names, edit, why):
    edit_roster(edit)
    with pytest.raises(ConfigError, match=f"cannot be read as a roster.*{why}"):
        site_specs(site(names[1]))
