"""What labs read on their login nodes when their club is cut anew."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace

import pytest

from actors.keeping.listing import LEAVING
from checkpoint.storage.store import Store
from orchestrator.club.folder import stored_state
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.log.changes import Intention, Remove, SwitchCut
from orchestrator.club.log.club_log import ClubLog
from orchestrator.club.log.head import stored_head
from orchestrator.club.log.rules import changed
from orchestrator.club.people.governance import Governance
from orchestrator.club.switching.status import labs_sentence
from tests.orchestrator.club.test_cuts import CUTS, FOUR
from tests.releases.labs import LABS, site_folder

pytestmark = pytest.mark.slow

NEW = ("hill", "lake")
CUT_ANEW = "tessera host --cut-anew {} --sites all.yml"


def list_labs(trained, names):
    """Write north's participants file."""
    sites = [{"name": lab, "up_mbps": 1000, "machines": [{"device": "cpu", "tflops": 0.0001}]} for lab in names]
    (trained.homes["north"] / "all.yml").write_text(json.dumps({"sites": sites}))


def declare(trained, lab):
    north = trained.homes["north"]
    home = trained.homes[lab] = north.with_name(lab)
    home.mkdir()
    trained.run(lab, f"tessera join --ticket-file {north / lab}.tickets --sites {north / 'all.yml'}")
    shutil.copy(home / f"{lab}.declaration", north)


def test_two_new_labs_are_led_from_their_tickets_to_the_settings_with_which_they_train(trained):
    list_labs(trained, (*LABS, *NEW))
    invited = trained.run("north", CUT_ANEW.format(""))
    assert "send it hill.tickets, like a password, and all.yml" in invited and "data.source=" in invited
    for lab in NEW:
        declare(trained, lab)
    half = trained.run("north", CUT_ANEW.format("hill.declaration"))
    assert "The declaration of hill is stored" in half and half.endswith("--cut-anew lake.declaration")

    asked = trained.run("north", CUT_ANEW.format("lake.declaration layout.max_model_share=0.7"))
    assert "Send labs.founding to hill and lake." in asked
    shown = trained.run("hill", f"tessera join --approve {trained.homes['north'] / 'labs.founding'}", code=1)
    assert "layout.max_model_share=0.7" in shown and "layout.layers_per_stage" not in shown


def test_a_limit_that_is_too_low_is_answered_with_the_way_on(trained):
    list_labs(trained, LABS)
    refused = trained.run("north", CUT_ANEW.format("layout.max_model_share=0.45"), code=2)
    assert refused == "tessera: layout.max_model_share can only rise, since a lab may have held 0.5."
    printed = trained.run("north", CUT_ANEW.format(""))
    assert "such as that of " in printed and "repeat this command with that setting" in printed


def test_the_status_of_a_removed_lab_asks_for_no_job(trained, monkeypatch):
    folder = site_folder(trained.at("south"))
    head = stored_head(folder)
    seat = next(seat for seat in head.state.charter.seats if seat.name == "south")
    removed = replace(head, state=changed(head.state, Intention((Remove(seat.name, seat.person),))))
    monkeypatch.setattr(stored_state, "stored_head", lambda _: removed)
    printed = trained.run("south", "status")
    assert "The trustees have removed south" in printed and "submit" not in printed

    club = ClubFolder.at(folder)
    assert not stored_state.standing_of(folder, folder / "south", club.notice).is_leaving
    Store.open(club.url).create(LEAVING, b"1")
    assert stored_state.standing_of(folder, folder / "south", club.notice).is_leaving


def test_the_status_names_each_of_five_labs():
    five = (*LABS, *NEW)
    assert labs_sentence(five, five, five) == "The present cut has east, hill, lake, north and south."


def test_a_switch_does_not_turn_the_default_threshold_into_a_chosen_one(labs):
    labs.found(FOUR, *CUTS)
    labs.at("A")
    club = ClubFolder.at(labs.box("A"))
    start = {"resume_timeline": 0, "resume_commit": 4, "resume_manifest": "ab", "first_timeline": 2}
    switch = SwitchCut(1, json.dumps({f"checkpoint.{key}": value for key, value in start.items()}))
    state = changed(club.state(), Intention((switch,)))
    rules = Governance(ClubFolder(club.folder, state.notice), ClubLog(club.folder, state, []))
    assert rules.without("D").threshold == 2
