"""The trustees of the last release's club change its rules, themselves and its host."""

from __future__ import annotations

import re
import shutil
from dataclasses import replace
from unittest.mock import patch

import pytest
from pydantic import TypeAdapter

from actors.interface.serve_config import ServeConfig
from actors.keeping.listing import HANDED_OVER, LEAVING
from actors.transport.security.identity import Identity
from checkpoint import mailbox
from checkpoint.format.holdings import Holding
from checkpoint.load import load_manifest
from checkpoint.sealing import resealing
from checkpoint.sealing.admissions import Applicant
from checkpoint.sealing.format.charter import CHARTER, Charter, followed, machine_code
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.sealing.migrations.charters import CONSENT, stored_charters
from checkpoint.sealing.stored_keys import load_first_keys, load_keys
from checkpoint.storage.holding_marks import marks_of, write_marks
from checkpoint.storage.store import Store
from orchestrator.club import runner
from orchestrator.club import succession as take_over
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.settings import DEFAULTS, kept_url
from orchestrator.club.folder.version_results import checkpoint_of
from orchestrator.club.formats.notice import Ending, Fallback, Notice
from orchestrator.club.log.changes import Admit, Intention, Word
from orchestrator.club.people.governance import Governance
from orchestrator.club.people.leaving import is_sealed_for, what_is_left
from orchestrator.club.trustees.dealer import Dealer
from orchestrator.config.loading import load
from orchestrator.trustees.key_folder import local_keys
from tests.orchestrator.club.homes import Machines, copy_kept_files
from tests.releases.clubs import PEOPLE, state_home

pytestmark = [pytest.mark.connected, pytest.mark.slow]


def post_consent(store, charter, trustee):
    """Sign a proposal as release 0.6.0 did."""
    bare = TypeAdapter(Charter).dump_json(replace(charter, signatures=()), exclude={"removed", "entry", "ballot"})
    consent = {"charter": charter.digest, "trustee": str(trustee.public), "signature": trustee.sign(charter.text).hex()}
    documents = [
        (CHARTER, mailbox.document("charter", {"charter": bare.hex()})),
        (CONSENT, mailbox.document("consent", consent)),
    ]
    mailbox.post(store, mailbox.run_folder(charter.training), documents)


def rules(homes, name):
    homes.at(name)
    return Governance(ClubFolder.find("club"))


def approve(homes, capsys, name, printed):
    """Let a trustee agree to the proposal whose code a command has printed."""
    copy_kept_files(homes)
    homes.at(name)
    code = re.findall(r"code (?:is )?(\S+?)\.?\s", printed)[-1]
    assert code in homes.run(capsys, "trustee", "approve", code=1)
    homes.run(capsys, "trustee", "approve", "--request", code)
    order(homes)


def order(homes, names=PEOPLE):
    """Let the trustees' programs meet. Nobody deals keys yet."""
    with patch.object(Dealer, "work"):
        Machines(homes, names).settle(4)


def opened_by(homes, *names):
    """Return the keys of the model as these people get them with their trustee keys, from the first one's disk."""
    keys = [(homes.at(name), *local_keys())[-1].key for name in names]
    homes.at(names[0])
    club = ClubFolder.find("club")
    store = Store.open(club.url)
    sealed = load_keys(store, load_manifest(store, checkpoint_of(club.notice.versions[0])))
    return sealed.combine({sealed.terms.trustees.index(str(key.public)): sealed.shares_of(key) for key in keys})


def replace_lost_key(homes, capsys):
    shutil.rmtree(state_home(homes.at("Bo")) / "tessera" / "trustees")
    printed = homes.run(capsys, "trustee", "join")
    assert "It needs 2 more" in printed and "A new trustee key of Bo replaces the old one." in printed
    for name in ("Ada", "Olga"):
        approve(homes, capsys, name, printed)


def test_an_existing_club_keeps_its_rule_until_enough_trustees_change_it(finished, capsys):
    printed = finished.run(capsys, "trustee", "rule", "trustees")
    copy_kept_files(finished)
    assert "It needs 1 more" in printed and rules(finished, "Bo").charter.admission == "host"

    approve(finished, capsys, "Ada", printed)
    charter = rules(finished, "Bo").charter
    assert charter.admission == "trustees" and [one.name for one in charter.seats] == ["Ada", "Bo", "Olga"]
    config, _ = finished.gather()
    assert config.checkpoint.admission == "trustees" and len(config.checkpoint.admitted) == 3


@pytest.mark.parametrize("change", ["trustees", "seats", "admission"])
def test_the_host_alone_changes_no_rule_also_with_keys_that_she_has_made_up(finished, capsys, change):
    approve(finished, capsys, "Ada", finished.run(capsys, "trustee", "rule", "trustees"))
    olga = rules(finished, "Olga")
    false = PrivateKey("Eve")
    changes = {
        "trustees": (*olga.charter.trustees, str(false.public)),
        "seats": tuple(replace(one, spans=((0, 99),)) for one in olga.charter.seats),
        "admission": "host",
    }
    after = {"number": olga.charter.number + 1, "previous": olga.charter.digest, "signatures": (), "entry": 0}
    proposal = replace(olga.charter, **after, **{change: changes[change]})
    for key in (olga.own_key.key, false):
        post_consent(Store.open(ClubFolder.find("club").url), proposal, key)
    copy_kept_files(finished)

    assert rules(finished, "Bo").charter == olga.charter
    assert followed(olga.charters, stored_charters(Store.open(ClubFolder.find("club").url), "club")) == olga.charters
    if change != "seats":  # nobody can even ask for those
        assert rules(finished, "Olga").propose(proposal) == 1
    order(finished)
    assert rules(finished, "Bo").charter == olga.charter


def test_a_lost_key_is_replaced_once_every_stage_has_been_opened_through_the_new_one(finished, capsys):
    keys = opened_by(finished, "Olga", "Ada")
    replace_lost_key(finished, capsys)
    Machines(finished, ["Olga", "Ada"]).settle()
    charter = rules(finished, "Ada").charter
    assert not is_sealed_for(ClubFolder.find("club"), charter) and opened_by(finished, "Olga", "Ada") == keys

    Machines(finished).settle()
    assert is_sealed_for(ClubFolder.find("club"), charter)
    assert opened_by(finished, "Bo", "Ada") == opened_by(finished, "Olga", "Bo") == keys


def test_a_dealer_learns_only_the_keys_of_her_own_layers(finished, capsys, monkeypatch):
    dealt = {}
    deal = resealing.Dealing.of

    def recording(sealed, keys, charter, dealer):
        dealt[dealer] = {one.sealed.layer for one in sealed.keys}
        return deal(sealed, keys, charter, dealer)

    monkeypatch.setattr(resealing.Dealing, "of", recording)
    replace_lost_key(finished, capsys)
    Machines(finished).settle()
    seats = rules(finished, "Ada").charter.seats
    assert dealt.keys() == {one.key for one in seats} and all(dealt[one.key] <= one.layers for one in seats)


def test_a_dealer_gets_no_keys_for_her_seat_if_a_run_has_given_her_the_other_layers(finished, capsys):
    replace_lost_key(finished, capsys)
    seats = rules(finished, "Olga").charter.seats
    ada = next(one for one in seats if one.name == "Ada")
    other = next(one for one in seats if one.layers != ada.layers)
    write_marks(Store.open(ClubFolder.find("club").url), marks_of([Holding("laptop", ada.person, other.spans)]))
    copy_kept_files(finished)

    with patch.object(resealing.Dealing, "of", wraps=resealing.Dealing.of) as deal:
        Machines(finished).settle()
    assert {call.args[-1] for call in deal.call_args_list} == {one.key for one in seats} - {ada.key}


def test_a_change_does_not_count_if_a_dealer_has_split_wrong_keys(finished, capsys, monkeypatch):
    keys = opened_by(finished, "Olga", "Ada")
    deal = resealing.Dealing.of
    monkeypatch.setattr(resealing.Dealing, "of", lambda sealed, keys, *rest: deal(sealed, keys[::-1], *rest))
    replace_lost_key(finished, capsys)
    Machines(finished).settle()

    club = ClubFolder.find("club")
    store = Store.open(club.url)
    manifest = load_manifest(store, checkpoint_of(club.notice.versions[0]))
    assert load_keys(store, manifest) == load_first_keys(store, manifest)
    assert opened_by(finished, "Olga", "Ada") == keys


@pytest.mark.parametrize("consents", ["Bo", "Olga"])
def test_a_successor_invites_and_the_former_host_decides_nothing(finished, capsys, monkeypatch, consents):
    said = []

    def wait(seconds):
        approve(finished, capsys, consents, next(one for one in said if "code" in one))
        finished.at("Ada")

    config = load("club.yaml", [], defaults=DEFAULTS)
    finished.at("Ada")
    take_over.take_over(config, finished.port, "127.0.0.1", "", said.append, wait)
    assert said[-1] == "Ada is the host of club from now on." and "still being trained" not in "".join(said)
    assert "tessera join" in finished.run(capsys, "ticket", "--name", "Di")

    finished.at("Olga")
    assert "does not host club any more" in finished.run(capsys, "ticket", "--name", "Eve", code=2)
    former = Training.find("club").owner()
    charters = rules(finished, "Bo").charters
    notice = replace(ClubFolder.find("club").notice, number=9, version=2, charter=charters[-1].digest)
    with pytest.raises(ValueError, match="has not signed it"):
        Notice.parse(notice.signed(former), former.ca_pem, charters)


def test_successor_and_trustees_hear_that_a_new_host_ends_the_training_and_she_can_take_it_back(under_way, capsys):
    warning = "Version 1 is still being trained"
    said = []

    def withdraw(seconds):
        copy_kept_files(under_way)
        under_way.at("Bo")
        assert warning in under_way.run(capsys, "trustee", "approve", code=1)
        under_way.at("Ada")
        under_way.run(capsys, *re.search(rf"{warning}.*`tessera (.*?)`", "\n".join(said))[1].split())
        order(under_way)
        under_way.at("Ada")

    config = load("club.yaml", [], defaults=DEFAULTS)
    order(under_way)
    under_way.at("Ada")
    with pytest.raises(ValueError, match="Ada does not become the host"):
        take_over.take_over(config, under_way.port, "127.0.0.1", "", said.append, withdraw)
    assert rules(under_way, "Bo").charter.host == "Olga"


def test_a_former_host_keeps_its_machines_serving_settings_as_a_guest(finished, capsys, monkeypatch):
    said = []

    def wait(seconds):
        approve(finished, capsys, "Olga", next(one for one in said if "code" in one))
        finished.at("Ada")

    config = load("club.yaml", [], defaults=DEFAULTS)
    finished.at("Ada")
    take_over.take_over(config, finished.port, "127.0.0.1", "", said.append, wait)
    finished.at("Olga")
    started = []
    monkeypatch.setattr(runner, "take_part", lambda command, folder, own, *others: started.append((command, own)) or 0)
    own = ["serve.require_keys=true", "serve.max_requests=3", "serve.prefix_cache_s=0", "serve.model_name=ours"]
    assert "takes part as a guest" in finished.run(capsys, "host", "--config", "club.yaml", *own, "serve.codec=int8")
    ((command, config),) = started
    assert command == "join"
    assert config.serve == replace(
        ServeConfig(), require_keys=True, max_requests=3, prefix_cache_s=0, model_name="ours"
    )


def test_nobody_makes_herself_the_host(finished):
    ada = rules(finished, "Ada")
    assert ada.propose(ada.with_own_host(b"a certificate", ("127.0.0.1:1",))) == 1
    order(finished)
    assert rules(finished, "Bo").charter.host == "Olga"


def test_a_member_leaves_only_once_others_have_her_stage_her_copies_and_new_shares(finished, capsys):
    finished.at("Bo")
    club = ClubFolder.find("club")
    store = Store.open(club.url)
    assert "Nobody else has stage" in what_is_left(club) and not store.exists(LEAVING)

    order(finished)
    olga = rules(finished, "Olga")
    spans = next(one.spans for one in olga.seats() if one.name == "Bo")
    cy = finished.guest("Cy").waiting.folder
    key = Identity.load_or_create(cy / "Cy").peer_id
    kept_url(cy)
    Applicant("Cy", key, "", 0, spans).post(store, "club")
    olga.log.answer(Intention((Admit(machine_code(key), "Cy", "site-cy", spans),)), Word.AGREES)
    order(finished)
    finished.at("Bo")
    assert "The others fetch" in what_is_left(club) and store.exists(LEAVING)

    store.create(HANDED_OVER, b"1")
    approve(finished, capsys, "Ada", what_is_left(club) + "\n")
    finished.at("Bo")
    assert "new shares" in what_is_left(club)
    Machines(finished, [*PEOPLE, "Cy"]).settle()
    finished.at("Bo")
    assert what_is_left(club) == "" and len(rules(finished, "Ada").charter.trustees) == 2


def test_the_host_and_the_last_two_trustees_cannot_be_removed(finished, capsys):
    assert "--take-over" in finished.run(capsys, "trustee", "remove", "Olga", code=2)
    assert "no trustee and no member called Eve" in finished.run(capsys, "trustee", "remove", "Eve", code=2)
    approve(finished, capsys, "Ada", finished.run(capsys, "trustee", "remove", "Bo"))
    assert "needs two trustees" in finished.run(capsys, "trustee", "remove", "Ada", code=2)


def test_the_members_derive_the_same_notice_to_serve_without_the_host_and_nothing_else(finished):
    _, (training, _) = finished.gather("train.steps=8", continues=True)
    authority = Training.find("club").owner().ca_pem
    signed = ClubFolder.find("club").state().run.encode()
    assert training.fallback is None  # only Olga has her stage
    ending = Ending(f"t{training.first_timeline:04}-c0000000048", "ab", training.first_timeline + 1, "Ada Bo")
    with pytest.raises(ValueError, match="allowed no serving"):
        Notice.parse(ending.added_to(signed), authority)

    fallback = Fallback({**training.settings, "serve.only": True}, {"Ada Bo": "signature"})
    signed = replace(training, fallback=fallback).signed(Training.find("club").owner())
    served = Notice.parse(ending.added_to(signed), authority)
    assert (served.answering, served.settings["checkpoint.resume_commit"]) == (2, 48) and served.serves
    assert served.versions[-1].is_same_training(training.versions[-1])
    assert {one.name for one in served.founders} == {"Ada", "Bo"}
    held_back = Notice.parse(replace(ending, is_worse=True).added_to(signed), authority)
    assert (held_back.answering, held_back.settings["checkpoint.resume_commit"]) == (1, 40)
    for wrong in ({"founders": "Ada"}, {"checkpoint": "t0000-c0000000040"}, {"first_timeline": 9999}):
        with pytest.raises(ValueError, match=r"no notice|allowed no|cannot follow"):
            Notice.parse(replace(ending, **wrong).added_to(signed), authority)


def test_a_member_hears_once_of_a_request_that_has_ended_while_she_was_off(finished, capsys):
    order(finished)
    finished.at("Bo")
    code = finished.run(capsys, "trustee", "rule", "trustees").partition("Its code is ")[2].partition(".")[0]
    order(finished)
    for name in ("Ada", "Olga"):
        finished.at(name)
        finished.run(capsys, "trustee", "refuse", code)
    order(finished, ["Olga", "Ada"])
    copy_kept_files(finished)
    for expected in ([f"Request {code} has changed nothing. The trustees have refused it."], []):
        machines = Machines(finished)
        machines.settle(2)
        assert [line for line in machines.said["Bo"] if code in line] == expected
