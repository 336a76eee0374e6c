"""What a tab that stays open claims while its machine, its key and the club change. It is never reloaded for that."""

from __future__ import annotations

import contextlib
import threading
from dataclasses import replace

import pytest

from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.formats.versions import DraftedRun, Version
from orchestrator.club.member_page.access import OWN_KEY, key_path, link_with_key
from orchestrator.club.member_page.server import PageServer, RunNow
from tests.browser import AT_HOME, NARROW, WIDE, chromium, needs_chromium
from tests.orchestrator.club.member_page.conftest import opened
from tests.orchestrator.inference.gateway.support import until
from tests.tabs import HANGS_S

pytestmark = [pytest.mark.connected, pytest.mark.slow, needs_chromium]
STORED_KEY = "() => localStorage.getItem('key')"


@pytest.fixture(scope="module")
def browser():
    with chromium() as found:
        yield found


def visible(tab):
    return tab.run("() => document.body.innerText")


def shows_only_that_it_is_cut_off(tab):
    tab.contains("#state", "No connection.")
    tab.shows("#send", "Send")
    tab.shows(".good, .tag, .ready, .writing")
    assert tab.run("() => [...document.querySelectorAll('#club > :not([hidden])')].map(one => one.id)") == ["state"]


def correct(tab, text):
    tab.click("Edit answer")
    tab.fill(".editor textarea", text)
    tab.click("Keep correction")
    tab.contains("#feedback", text)


def test_a_correction_is_gone_with_its_removal_and_with_its_conversation(browser, page):
    page.switch_on()
    page.stages.text = "A rake."
    with browser.tab(page.url, WIDE) as tab:
        tab.click(selector="#show-club")
        tab.ask("Cook 7?")
        correct(tab, "A ladle.")
        tab.shows(".text", "A ladle.")
        tab.contains(".note", "Your correction is kept")
        tab.screenshot("corrected")
        tab.click("Remove")
        tab.shows(".text", "A rake.")
        tab.shows(".note", "")

        correct(tab, "A spoon.")
        tab.click("✕")
        tab.click("Delete")
        tab.shows("#feedback .item, #history li, .exchange")
        assert "Contribute them" not in visible(tab)


def test_after_a_stop_nothing_is_on_or_under_way_until_the_machine_is_back(browser, finished, tmp_path):
    with contextlib.ExitStack() as tabs:
        with opened(finished, tmp_path) as page:
            page.switch_off("Bo")
            tab = tabs.enter_context(browser.tab(page.url, WIDE))
            tab.click(selector="#show-club")
            tab.send("Cook 7?")
            tab.contains(".note", "Waiting for Bo")
            tab.shows("#versions .tag", "does not answer now")
        shows_only_that_it_is_cut_off(tab)
        assert "Bo" not in visible(tab)
        tab.fill("#prompt", "Cook 8?")
        tab.press("Enter")
        tab.contains("#problem", "No connection.")
        tab.screenshot("stopped")
        with opened(finished, tmp_path, port=page.port) as page:
            page.switch_on()
            tab.shows("#doing.ready", "Version 1 answers.")
            tab.shows(".text", page.stages.text)
            tab.shows("#problem", "")
            tab.has_typed("Cook 8?")


def test_a_machine_that_falls_silent_within_an_answer_is_not_shown_as_writing(browser, page, monkeypatch):
    """So it is for a phone whose member's machine has lost its power, and for every tab between two runs."""
    woken = threading.Event()
    guarded = PageServer._guarded

    def frozen(*arguments):
        woken.wait(HANGS_S)  # in the server's event loop
        return guarded(*arguments)

    page.switch_on()
    page.stages.text = "One two three"
    page.stages.pause_at = 7
    with browser.tab(page.url, WIDE) as tab:
        tab.click(selector="#show-club")
        tab.send("Count")
        tab.shows(".writing .text", "One two")
        tab.shows("#versions .tag", "answers")
        monkeypatch.setattr(PageServer, "_guarded", frozen)
        try:
            shows_only_that_it_is_cut_off(tab)
            tab.shows(".text", "One two")
            tab.screenshot("silent")
        finally:
            woken.set()
        tab.shows(".writing .text", "One two")
        page.stages.go_on = True
        tab.shows(".text", "One two three")
        tab.shows("#doing.ready", "Version 1 answers.")


def test_a_second_version_is_shown_while_members_gather_and_then_answers_a_waiting_question(
    browser, host_page, monkeypatch
):
    page = host_page
    page.switch_on()
    serving = page.page.run_now()
    club = ClubFolder.at(page.folder)
    (first,) = club.notice.versions
    with browser.tab(page.url, WIDE) as tab:
        tab.click(selector="#show-club")
        tab.click("Train the next version", "summary")
        tab.ask("Cook 7?")
        assert "Start the training" in visible(tab)

        page.page.run_now = RunNow
        tab.shows("#will-learn", "This machine is starting.")
        assert "Start the training" not in visible(tab)
        page.page.run_now = lambda: RunNow(drafted=DraftedRun(club.notice.number + 1, (first, Version(2, parent=1))))
        tab.shows("#doing", "Olga gathers the members to train version 2.")
        tab.shows("#versions .tag", "not begun", "does not answer now")
        assert "Start the training" not in visible(tab)
        tab.send("Cook 8?")
        tab.contains(".note", "starting on this machine. Your question is kept")
        tab.click("Give up this version", "summary")
        tab.screenshot("gathering")
        tab.click("Do not train it")
        until(lambda: page.handed_over)
        assert page.handed_over[0][-1] == "--abandon"

        notice = replace(club.notice, versions=(first, replace(first, number=2, parent=1)), answering=2)
        monkeypatch.setattr(ClubFolder, "at", lambda folder: ClubFolder(folder, notice))
        page.page.run_now = lambda: serving
        tab.shows("#doing.ready", "Version 2 answers.")
        tab.shows("#versions .tag", "answers", "finished")
        tab.shows("#model :checked", "Version 2")
        tab.shows(".answer > h3", "Version 1", "Version 2")
        tab.shows(".text", *[page.stages.text] * 2)
        tab.screenshot("taken-over")


def test_the_answers_of_another_version_do_not_pass_for_those_of_one_that_is_not_loaded(browser, page, monkeypatch):
    (first,) = ClubFolder.at(page.folder).versions()
    monkeypatch.setattr(ClubFolder, "versions", lambda club: [first, replace(first, number=3, parent=1)])
    page.switch_on()
    with browser.tab(page.url, WIDE) as tab:
        tab.click(selector="#show-club")
        tab.click("Show answers before and after")
        tab.contains("#versions .problem", "do not hold version 3")
    assert not page.stages.asked


def test_a_links_key_is_checked_first_and_replaces_no_working_key_unasked(browser, page):
    address = page.url.replace("127.0.0.1", AT_HOME)
    own, other = page.keys.create("phone"), page.keys.create("other")
    with browser.tab(link_with_key(address, own), NARROW) as tab:
        tab.ask("Mine")
        for wrong, why in (("tsk-x", "not known here"), ("tsk-ü", "This is no key")):
            with tab.another() as linked:
                linked.goto(link_with_key(address, wrong))
                linked.contains("#key-why", why)
                linked.contains("#history", "Mine")
            assert tab.run(STORED_KEY) == own
        tab.goto(link_with_key(address, other))
        tab.contains("#key-why", "another key")
        tab.screenshot("other-key")
        assert tab.run(STORED_KEY) == own
        tab.click("Use this key")
        tab.wait(lambda key: key == other, STORED_KEY)
        tab.shows("#history li, .exchange")


def test_a_revoked_key_leaves_nothing_on_the_screen(browser, page):
    page.switch_on()
    with browser.tab(link_with_key(page.url.replace("127.0.0.1", AT_HOME), page.keys.create("phone")), WIDE) as tab:
        tab.click(selector="#show-club")
        tab.ask("A secret")
        correct(tab, "Another secret")
        keys = page.keys.path.read_bytes()
        page.keys.revoke("phone")
        tab.contains("#key-why", "revoked")
        tab.shows("#history li, .exchange, #club .item, #club .row")
        assert not {"secret", "Olga", "club"} & set(visible(tab).split())
        tab.screenshot("revoked")

        page.keys.path.write_bytes(keys)  # as when a damaged file is mended
        tab.shows(".question", "A secret")
        tab.contains("#history", "A secret")
        tab.wait(bool, "() => document.getElementById('key').hidden")


def test_the_member_keeps_her_history_through_a_revoked_key_and_behind_a_proxy(browser, finished, tmp_path):
    with contextlib.ExitStack() as tabs:
        with opened(finished, tmp_path) as page:
            tab = tabs.enter_context(browser.tab(link_with_key(page.url, page.keys.create("machine")), WIDE))
            tab.ask("Mine")
            page.keys.revoke("machine")
            tab.wait(lambda key: key is None, STORED_KEY)
            tab.shows(".question, #history .title", "Mine", "Mine")
            assert tab.style("#key", "display") == "none"
        with opened(finished, tmp_path, port=page.port, require_keys=True) as page:
            tab.contains("#key-why", "the link that her command has printed")
            tab.goto(link_with_key(page.url, key_path(page.folder, OWN_KEY).read_text()))
            tab.wait(bool, "() => document.getElementById('commands')?.hidden === false")
            tab.shows(".question, #history .title", "Mine", "Mine")
