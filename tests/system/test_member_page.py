"""Two people found a club and train two versions, each with one tab that stays open until her machine is gone."""

from __future__ import annotations

import contextlib
import shutil

import pytest

from benchmarks.testbed.loopback_club import loopback_club
from orchestrator.club.member_page.page import PORT_FILE
from tests.browser import WIDE, chromium, needs_chromium
from tests.orchestrator.club.member_page.test_open_tab import shows_only_that_it_is_cut_off, visible
from tests.ports import free_ports
from tests.releases.clubs import unpack_club

pytestmark = [pytest.mark.system, needs_chromium]
SETTINGS = ["checkpoint.admission=trustees", "train.steps=12", "layout.max_model_share=0.7"]
RECORD = """() => {
    const tags = () => [...document.querySelectorAll('#versions .row')].map(one => one.innerText);
    const note = () => window.seen.push([document.querySelector('#state')?.textContent ?? '', ...tags()]);
    window.seen = [];
    new MutationObserver(note).observe(document.getElementById('club'), {childList: true});
}"""


def check_agreement(tab):
    """Check each state that the tab has ever shown."""
    seen = tab.run("() => window.seen")
    assert seen
    for state, *rows in seen:
        assert not ("not finished" in state and "is trained" in state), state
        for _, number, *words in map(str.split, rows):
            assert (words[0] == "answers") == (f"Version {number} answers." in state), (state, rows)
            assert (words[0] == "being") == (f"Version {number} is being trained." in state), (state, rows)


def test_open_tabs_follow_a_founding_a_second_version_a_stop_and_a_kill(tmp_path, forking):
    files = unpack_club("finished", tmp_path / "earlier")["Olga"]
    port, *page_ports = free_ports(3)
    homes = {name: tmp_path / name for name in ("Olga", "Ada")}
    with loopback_club(homes, forking) as club, chromium() as browser, contextlib.ExitStack() as tabs:

        def tab_of(friend):
            club.wait(lambda: friend.has_said("Your page"), f"the page of {friend.name}")
            tab = tabs.enter_context(browser.tab(friend.page, WIDE))
            tab.click(selector="#show-club")
            tab.run(RECORD)
            return tab

        olga, ada = club.friends
        club.consents = False
        for friend, page_port in zip(club.friends, page_ports, strict=True):
            shutil.copytree(files / "model", friend.folder / "model")
            friend.site_folder.mkdir(parents=True)
            (friend.site_folder / PORT_FILE).write_text(str(page_port))
        for name in ("club.yaml", "chats.jsonl"):
            shutil.copy(files / name, olga.folder)
        address = ["--address", f"127.0.0.1:{port}", "--port", str(port)]
        olga.command = ["host", "--config", "club.yaml", "--name", "Olga", "--expect", "2", *address, *SETTINGS]
        olga.switch_on()
        hosts = tab_of(olga)
        club.wait(lambda: olga.has_said("tessera ticket"), "the lobby")
        club.invite(ada, "model.pretrained=./model")
        guests = tab_of(ada)
        hosts.contains("#state", "Training begins once Ada's machine has joined.")
        guests.contains("#state", "Training begins once all founders have confirmed")
        hosts.screenshot("real-founding")
        guests.click("The code is the same: approve")
        for tab in (hosts, guests):
            tab.shows("#doing", "Version 1 answers.")
        guests.ask("Cook 3?")

        ada.cut_power()
        shows_only_that_it_is_cut_off(guests)
        guests.screenshot("real-killed")
        hosts.click("Train the next version", "summary")
        hosts.click(selector="[data-kind=version] summary:has(+ label)")
        hosts.fill("[name=steps]", "4")
        hosts.click("Start the training")
        hosts.contains("#state", "Olga gathers the members to train version 2.")
        hosts.shows("#versions .tag", "not begun", "does not answer now")
        assert "Start the training" not in visible(hosts)
        hosts.screenshot("real-gathering")

        ada.switch_on()
        for tab in (hosts, guests):
            tab.shows("#doing", "Version 2 answers.")
        guests.shows("#model :checked", "Version 2")
        guests.ask("Cook 4?")
        guests.shows(".answer > h3", "Version 1", "Version 2")

        olga.shut_down()
        shows_only_that_it_is_cut_off(hosts)
        guests.shows("#versions .tag", "does not answer now", "finished")
        guests.shows("#people .end", "on", "not reached")
        guests.screenshot("real-host-stopped")
        check_agreement(hosts)
        check_agreement(guests)
