"""People come back with old folders, after long rests and with new machines. The lobby and the tickets are real."""

from __future__ import annotations

import shutil
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock, patch

import pytest

from actors.participant.storage.stable_storage import has_begun
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import DAYS, Identity
from actors.transport.security.vouchers import Voucher, holder_of, install_renewal, read_chain, renewal_for
from checkpoint.format.names import WRITER_NAME, ascii_name
from checkpoint.format.seal import OWNER
from checkpoint.sealing.format.keys import PublicKey
from orchestrator.audit.verification.people import people_of
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.settings import DEFAULTS
from orchestrator.club.folder.stored_state import is_unconfirmed
from orchestrator.club.formats.notice import Application
from orchestrator.club.formats.versions import VersionState
from orchestrator.club.versions.starts import Gathering
from orchestrator.config.run_config import ConfigError
from orchestrator.config.validation import validated
from orchestrator.planning.offers import Offer
from orchestrator.tickets.joining.ticket_config import is_renewed, prepare
from orchestrator.tickets.people import person_group
from orchestrator.tickets.ticket import Ticket
from orchestrator.trustees.key_folder import KeyFolder
from orchestrator.trustees.members import kept_here, member_key
from tests.releases.clubs import site_folder


def files_of(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.name != "join.lock"}


@pytest.mark.connected
@pytest.mark.parametrize("moment", ["under_way", "finished"])
def test_a_hosts_copy_from_before_the_start_catches_up_and_starts_nothing(moment, request):
    homes = request.getfixturevalue(moment)
    olga = site_folder(homes.folders["Olga"])
    known = ClubFolder.find("club").notice
    for name in ("notice.json", "roster.json", "Olga/began", "Olga/vote"):
        (olga / name).unlink()
    for name in ("kept.checkpoints", "Olga/states", "Olga/vote.views"):
        shutil.rmtree(olga / name, ignore_errors=True)
    before = files_of(site_folder(homes.folders["Ada"]))

    config, notices = homes.gather(guests=["Ada"])
    assert notices == [known] and ClubFolder.find("club").notice == known
    assert config.checkpoint.first_timeline == known.first_timeline and has_begun(olga / "Olga", known.first_timeline)
    assert files_of(site_folder(homes.folders["Ada"])).items() >= before.items() and "catches up" in homes.said()


@pytest.fixture
def printed(finished, capsys):
    def printed(*arguments):
        finished.at("Olga")
        return finished.run(capsys, "ticket", *arguments)

    return printed


def days_later(days):
    later = Mock(now=lambda zone: datetime.now(UTC) + timedelta(days=days))
    tickets = patch("orchestrator.tickets.ticket.datetime", later)
    return tickets, patch("orchestrator.tickets.joining.ticket_config.datetime", later)


def test_a_used_ticket_lasts_for_years_and_an_unused_one_ends(printed):
    used, unused = printed("--name", "Di"), printed("--name", "Ed")
    prepare(Ticket.decode(used))
    tickets, joins = days_later(800)
    with tickets, joins:
        assert Ticket.decode(used, is_renewed).name == "Di"
        with pytest.raises(ConfigError, match="expired"):
            Ticket.decode(unused, is_renewed)


def test_every_further_ticket_of_a_person_has_her_share_and_her_trustee_key(finished, printed):
    tickets = [Ticket.decode(printed("--name", name)) for name in ("Ada", "Ada-2", "ada")]
    assert [one.name for one in tickets] == ["Ada-2", "Ada-3", "Ada-4"]
    assert {holder_of(read_chain(one.voucher.certificate)) for one in tickets} == {"site-ada"}
    finished.at("Ada")
    assert {member_key(one.name).key.public for one in tickets} == {KeyFolder.load("Ada").key.public}


def test_a_key_that_is_restored_after_a_new_one_was_made_still_answers(finished):
    finished.at("Ada")
    trustees = KeyFolder.load("Ada").path.parent
    key = KeyFolder.load("Ada").key.public
    (trustees / "Ada").rename(trustees / "from-the-backup")
    assert member_key("Ada").key.public != key
    assert [one.key.public for one, _ in kept_here("club")] == [key]


def short_ticket(name):
    """Return the identity of a guest who has used a ticket of release 4eb6c0eb."""
    training = Training.find("club")
    training.invite(name)
    identity = Identity.load_or_create(training.folder.with_name(name) / name)
    Voucher.issue(training.owner(), name, "club", 90, holder=person_group(name)).redeem(
        identity, training.owner().ca_pem
    )
    return identity


def test_a_host_makes_the_short_tickets_of_the_last_release_long_once(finished):
    identity, owner = short_ticket("Di"), Training.find("club").owner()

    def renewal():
        return renewal_for(owner, RunCrypto(identity, "club").credential, datetime.now(UTC), 0.0, DAYS)

    install_renewal(identity, renewal())
    assert identity.expiry > datetime.now(UTC) + timedelta(days=DAYS - 2) and renewal() is None


def test_a_renewal_keeps_the_machine_and_admits_no_other(finished, printed):
    identity = short_ticket("Di")
    line = printed("--name", "di", "--renew")
    renewed = Identity.load_or_create(prepare(Ticket.decode(line)) / "Di")
    assert renewed.peer_id == identity.peer_id and renewed.expiry > datetime.now(UTC) + timedelta(days=1000)
    assert RunCrypto(renewed, "club").group(RunCrypto(renewed, "club").credential) == "site-di"
    finished.at("Bo")
    with pytest.raises(ConfigError, match="restore its backup"):
        prepare(Ticket.decode(line))


@pytest.mark.parametrize(
    ("typed", "name"),
    [("José", "José"), ("Jose\u0301", "José"), ("李", "李"), ("प्रिया", "प्रिया"), ("Ж" * 24, "Ж" * 24)],
)
def test_a_name_of_any_script_is_one_person_with_one_key(printed, typed, name):
    first, second = (Ticket.decode(printed("--name", typed)) for _ in range(2))
    crypto = RunCrypto(Identity.load_or_create(prepare(second) / second.name), "club")
    assert (first.name, crypto.certified_name(crypto.credential)) == (name, f"{name}-2")
    assert people_of({"p": second.name}, {"p": crypto.group(crypto.credential)}) == {"p": name}
    assert PublicKey.parse(str(member_key(name).key.public)).name == name
    assert WRITER_NAME.fullmatch(ascii_name(second.name))


def test_a_person_with_two_machines_is_one_trustee(finished):
    config = validated({**DEFAULTS, "model.num_layers": 12, "model.vocab_size": 256, "checkpoint.url": "memory://club"})
    config = replace(config, checkpoint=replace(config.checkpoint, keepers=2))
    people = {"Olga": OWNER, "Ada": "Ada", "Ada-2": "Ada-2", "Bo": "Bo"}
    keys = {name: str(KeyFolder.load_or_create(key).key.public) for name, key in people.items()}
    offers = {name: Offer(name, name.partition("-")[0], "cpu", 16 << 30, 1e9, 20) for name in people}
    present = {name.encode().hex().ljust(64, "0"): Application("", keys[name], offers[name]) for name in people}
    notice = Gathering(Training.find("club"), 1, config).start_training(present, 0)
    assert len(notice.founders) == 4
    assert sorted(notice.settings["checkpoint.trustees"]) == sorted(keys[name] for name in ("Olga", "Ada", "Bo"))


@pytest.mark.parametrize(("named", "rule"), [("", "trustees"), ("Ada Bo notary", "trustees"), ("Ada notary", "host")])
def test_the_host_admits_only_if_the_trustees_are_outsiders_and_founders_confirm_anyway(finished, named, rule):
    keys = {name: str(KeyFolder.load_or_create(name).key.public) for name in (OWNER, "Ada", "Bo", "notary")}
    config = validated({**DEFAULTS, "model.num_layers": 12, "model.vocab_size": 256, "checkpoint.url": "memory://club"})
    store = replace(config.checkpoint, keepers=2, admission="trustees", trustees=[keys[one] for one in named.split()])
    present = {
        name.encode().hex().ljust(64, "0"): Application("", keys[key], Offer(name, name, "cpu", 16 << 30, 1e9, 20))
        for name, key in {"Olga": OWNER, "Ada": "Ada", "Bo": "Bo"}.items()
    }
    notice = Gathering(Training.find("club"), 1, replace(config, checkpoint=store)).start_training(present, 0)
    assert notice.charters[0].admission == rule
    notice = replace(notice, versions=ClubFolder.find("club").notice.versions[:1])
    notice = replace(notice, versions=(replace(notice.versions[0], state=VersionState.TRAINING),))
    assert is_unconfirmed(finished.folders["Olga"] / "new" / "Ada", notice)
