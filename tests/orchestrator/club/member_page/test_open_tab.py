"""What a tab that stays open claims while its machine, its key and the club change. It is never reloaded for that."""

from __future__ import annotations

import contextlib
import threading
from dataclasses import replace
from datetime import datetime

import pytest

from actors.transport.security.identity import Identity
from checkpoint.sealing.format.charter import machine_code
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.formats.versions import DraftedRun, Version
from orchestrator.club.member_page.access import OWN_KEY, key_path, link_with_key
from orchestrator.club.member_page.server import PageServer, RunNow
from orchestrator.club.versions.contributions import Contributions, State
from orchestrator.trustees.consent import pending_requests
from tests.browser import AT_HOME, NARROW, WIDE, chromium, needs_chromium
from tests.orchestrator.club.homes import Homes, write_chats
from tests.orchestrator.club.member_page.conftest import opened
from tests.orchestrator.inference.gateway.support import until
from tests.releases.clubs import TWO_VERSIONS, unpack_club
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


def stored_in(tab):
    return tab.run("() => JSON.stringify([{...sessionStorage}, {...localStorage}])")


def test_no_tab_stores_a_removed_correction_or_the_draft_of_a_deleted_conversation(browser, page):
    page.stages.text = "A rake."
    with browser.tab(page.url, WIDE) as tab, tab.another() as second:
        tab.click(selector="#show-club")
        tab.ask("Cook 7?")
        correct(tab, "Secret correction")
        second.goto(page.url)
        second.click("Cook 7?")
        for one in (tab, second):
            one.click("Edit answer")
            one.fill("#prompt", "Secret draft")
            assert "Secret correction" in stored_in(one) and "Secret draft" in stored_in(one)
        second.click("New chat")
        second.fill("#prompt", "A draft that stays")

        tab.click("Remove")
        tab.shows(".text", "A rake.")
        until(lambda: "Secret correction" not in stored_in(tab) + stored_in(second))
        tab.has_typed("Secret draft")
        tab.click("✕")
        tab.click("Delete")
        until(lambda: "Secret" not in stored_in(tab) + stored_in(second))
        assert "A draft that stays" in stored_in(second)


def test_she_sees_what_she_has_contributed_and_is_asked_before_anything_undoes_it(browser, page):
    page.stages.text = "A rake."
    with browser.tab(page.url, WIDE) as tab:
        tab.click(selector="#show-club")
        tab.ask("Cook 7?")
        correct(tab, "A ladle.")
        tab.click("Contribute them")
        tab.shows(".note", "Your correction was contributed.")
        (file,) = page.call("/api/club")[1]["files"]
        tab.contains("#files .hint", file["code"])
        tab.contains("#files .hint", str(datetime.now().year))
        tab.click("Show samples")
        tab.contains("#files pre", "A ladle.")
        tab.click("✕")
        tab.contains("#history .hint", "also withdraws")
        tab.screenshot("contributed")
        tab.click("Keep")

        tab.click("New chat")
        tab.ask("Cook 7?")
        tab.click("Edit answer")
        tab.fill(".editor textarea", "A spoon.")
        tab.click("Keep correction")
        tab.contains("#problem", f"replaces your correction “A ladle.”, which you have contributed as {file['code']}")
        tab.screenshot("replacing")
        tab.click("Keep the earlier one")
        tab.click("Withdraw")
        tab.click("Keep it")
        assert page.call("/api/club")[1]["files"] == [file]

        tab.click("Keep correction")
        tab.click("Replace it")
        tab.shows("#files .item")
        tab.click("Contribute them")
        tab.shows(".note", "Your correction was contributed.")
        tab.click("Withdraw")
        tab.click("Withdraw it")
        tab.shows(".text", "A rake.")
        tab.shows(".note", "")


def test_a_newcomer_sees_her_code_until_a_trustee_has_admitted_her(browser, page, monkeypatch):
    state = ClubFolder.at(page.folder).state()
    machine = Identity.load_or_create(page.folder / "Ada").peer_id
    others = tuple(seat for seat in state.charter.seats if seat.key != machine)
    charters = (*state.charters[:-1], replace(state.charter, admission="trustees", seats=others))
    notice = ClubFolder.at(page.folder).notice
    notice = replace(notice, founders=tuple(one for one in notice.founders if one.peer_id != machine))
    page.switch_on()
    with monkeypatch.context() as newcomer, browser.tab(page.url, WIDE) as tab:
        newcomer.setattr(ClubFolder, "at", lambda folder: ClubFolder(folder, notice))
        newcomer.setattr(ClubFolder, "state", lambda club: replace(state, charters=charters))
        tab.contains("#doing.waiting", f"waits for a trustee to admit it. Read her its code: {machine_code(machine)}.")
        newcomer.undo()
        tab.shows("#doing.ready", "Version 1 answers.")


def test_an_export_to_an_impossible_folder_asks_nobody_and_no_advice_names_a_flag(browser, page, finish):
    home = page.homes.at("Ada")
    advice = {"ticket.txt/model": "Not a directory. Name another folder.", "model": "is not empty. Name a new folder."}
    with browser.tab(page.url, WIDE) as tab:
        tab.click(selector="#show-club")
        tab.contains("[data-kind=backup] label", "all conversations")
        tab.click("Export the whole model", "summary")
        for folder, words in (advice | {"new/model": "in another terminal first."}).items():
            tab.fill("[data-kind=export] input", str(home / folder))
            tab.click("Ask the others")
            assert finish(page, "export")[0] == "failed"
            tab.contains(".output", words)
            assert "--" not in tab.run("() => document.querySelector('.output').textContent")
            assert bool(pending_requests()) == (folder not in advice)
    assert not (home / "new").exists()


def test_a_file_is_not_called_learned_if_its_rows_were_too_long(browser, tmp_path, monkeypatch):
    homes = Homes(unpack_club(TWO_VERSIONS, tmp_path), monkeypatch)
    with opened(homes, tmp_path, "Olga") as page, browser.tab(page.url, WIDE) as tab:
        tab.shows("#files .tag", "learned", "waits for the host")
        club = ClubFolder.at(page.folder)
        write_chats(chats := tmp_path / "long.jsonl", range(3))
        write_chats(chats, [4], "very long " * 20)
        known = Contributions(club)
        file = known.offer(chats, "text")
        learned = replace(file, state=State.ACCEPTED, versions=(2,))
        monkeypatch.setattr(Contributions, "all", lambda known: [learned])
        tab.shows("#files .tag", "learned in part")
        tab.contains("#files .waiting", "1 of 4 rows, which have more than its 64 tokens")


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
