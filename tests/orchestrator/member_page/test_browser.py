"""The page in Chromium, before stages that write what an attacker would. A real club is in the system tests."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from tests.browser import NARROW, ask, browser_at, needs_chromium, screenshot, send
from tests.orchestrator.gateway.support import until
from tests.orchestrator.hosting.homes import write_chats
from tests.orchestrator.member_page.conftest import opened

pytestmark = [pytest.mark.connected, pytest.mark.slow, needs_chromium]
MARKUP = "<img src=x onerror=alert(1)>"


def test_markup_of_the_model_a_question_and_a_file_stays_text_on_wide_and_narrow_screens(page, capsys):
    write_chats(page.homes.at("Ada") / f"{MARKUP}.jsonl", range(9))
    page.homes.run(capsys, "contribute", f"{MARKUP}.jsonl")
    page.stages.text = (
        f"{MARKUP} is **text**.\n\n```python\nprint('{'long ' * 40}')\n```\n![a](http://elsewhere.example/a)"
    )
    with browser_at(page.url) as tab:
        expect(tab.locator("#files")).to_contain_text(MARKUP)
        answer = ask(tab, MARKUP)
        expect(answer).to_contain_text(f"{MARKUP} is text.")
        expect(answer.locator("strong")).to_have_count(1)
        expect(answer.locator("pre code")).to_have_count(1)

        page.stages.pause_at = 5
        send(tab, "And then?")
        expect(tab.locator(".writing .text")).not_to_be_empty()
        tab.get_by_role("button", name="Stop").click()
        expect(tab.locator(".note").last).to_have_text("You have stopped this answer.")
        page.stages.go_on = True
        until(lambda: not page.stages.caches)

        tab.get_by_label("Compare with").select_option(label="beside: Base model")
        tab.get_by_role("button", name="Try again").click()
        expect(tab.locator(".exchange").last.locator("strong")).to_have_count(2)
        tab.get_by_role("button", name="Correct").last.click()
        tab.get_by_label("The right answer").fill(MARKUP)
        tab.get_by_role("button", name="Keep correction").click()
        expect(tab.locator("#feedback")).to_contain_text(MARKUP)
        expect(tab.locator(".chosen .text")).to_have_text(MARKUP)
        screenshot(tab, "markup-wide")

        tab.reload()
        expect(tab.locator(".exchange")).to_have_count(2)
        expect(tab.locator("#history")).to_contain_text(MARKUP)  # the list comes after the conversation
        expect(tab.locator("img")).to_have_count(0)
        tab.set_viewport_size(NARROW)
        screenshot(tab, "markup-narrow")
        tab.get_by_role("button", name="Club").click()
        expect(tab.locator("#people")).to_be_visible()
        screenshot(tab, "markup-narrow-club")


def test_a_typed_key_and_the_key_of_the_qr_code_outlast_a_reload(finished, tmp_path):
    with opened(finished, tmp_path, require_keys=True) as page, browser_at(page.url) as tab:
        sent = set()
        tab.on("request", lambda request: sent.add(request.headers.get("authorization")))
        typed, scanned = page.keys.create("laptop"), page.keys.create("phone")
        tab.locator("#key-text").fill(typed)
        tab.get_by_role("button", name="Use this key").click()
        expect(tab.locator("#people")).to_contain_text("Olga")

        page.keys.revoke("laptop")
        tab.goto(f"{page.url}/?again#key={scanned}")
        expect(tab.locator("#people")).to_contain_text("Olga")
        tab.reload()
        expect(tab.locator("#people")).to_contain_text("Olga")
        expect(tab.locator("#key")).to_be_hidden()
        assert sent - {None} == {f"Bearer {typed}", f"Bearer {scanned}"}
