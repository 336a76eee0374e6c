"""The page in Chromium and Firefox, before stages that write a given text. A real club is in the system tests."""

from __future__ import annotations

from dataclasses import replace

import pytest

from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.member_page.access import HOME_KEY, link_with_key, stored_key
from orchestrator.lessons.scores import Scores
from tests.browser import AT_HOME, NARROW, WIDE, chromium, needs_chromium
from tests.firefox import firefox, needs_firefox
from tests.orchestrator.club.homes import write_chats
from tests.orchestrator.inference.gateway.support import until

pytestmark = [pytest.mark.connected, pytest.mark.slow]
MARKUP = "<img src=x onerror=alert(1)>"
LESSON = r"""A round bed with the radius $r$ has the area

$$
A
= \pi r^2 = \pi \left(\frac{d}{2}\right)^2
$$

| bed | diameter | area |
|---|--:|--:|
| herbs | 2 m | 3.14 m² |
| roses | 3 m | 7.07 m² |

```python
def area(diameter):
    return math.pi * (diameter / 2) ** 2
```

A **square** bed of 2*3*4 bricks is easier to build."""
IS_LEFT_TO_INPUT_METHOD = """() => document.activeElement.dispatchEvent(
    new KeyboardEvent('keydown', {key: 'Enter', keyCode: 229, cancelable: true}))"""
FRACTION = "() => [...document.querySelectorAll('mfrac > *')].map(one => one.getBoundingClientRect().y)"
LINES = """selector => [...document.querySelectorAll(selector)].map(
    one => Math.round(one.offsetHeight / parseFloat(getComputedStyle(one).lineHeight)))"""
CHOOSE_FILE = """(name, text) => {
    const chosen = new DataTransfer();
    chosen.items.add(new File([text], name));
    document.querySelector('[type=file]').files = chosen.files;
}"""
BROWSERS = [pytest.param(chromium, marks=needs_chromium), pytest.param(firefox, marks=needs_firefox)]


@pytest.fixture(scope="module", params=BROWSERS)
def browser(request):
    with request.param() as found:
        yield found


def test_markup_of_the_model_a_question_and_a_file_stays_text_on_wide_and_narrow_screens(browser, page, capsys):
    write_chats(page.homes.at("Ada") / f"{MARKUP}.jsonl", range(9))
    page.homes.run(capsys, "contribute", f"{MARKUP}.jsonl")
    page.stages.text = (
        f"{MARKUP} is **text**.\n\n```python\nprint('{'long ' * 40}')\n```\n![a](http://elsewhere.example/a)"
    )
    page.stages.pause_at = 5
    with browser.tab(page.url, WIDE) as tab:
        tab.contains("#files", MARKUP)
        assert tab.style("#club", "display") == "none"
        tab.contains("#second", "Base model")
        tab.fill("#second", "our/model:base")
        tab.send(MARKUP)
        tab.shows(".writing .text", "<img", "<img")
        tab.click("Stop")
        tab.shows(".note", *["You have stopped this answer."] * 2)
        until(lambda: not page.stages.caches)

        page.stages.go_on = True
        tab.click("Try again")
        tab.shows(".text strong", "text", "text")
        tab.contains(".text", f"{MARKUP} is text.")
        tab.click("Edit answer")
        tab.fill(".editor textarea", " ")
        tab.click("Keep correction")
        assert tab.style(".editor .problem", "display") == "block"
        tab.fill(".editor textarea", MARKUP)
        tab.reload()
        tab.click("Keep correction")
        for selector in ("#feedback", ".chosen .text", ".question", "#history"):
            tab.contains(selector, MARKUP)
        tab.shows("img")

        tab.click(selector="#show-club")
        tab.screenshot("markup-wide")
        assert tab.run(LINES, "#people b") == [1, 1, 1]
        tab.resize(NARROW)
        tab.screenshot("markup-narrow-club")
        tab.click("Remove")
        tab.shows("#feedback .item")


def test_nothing_is_lost_by_a_reload_a_second_tab_an_edit_or_a_failed_try(browser, page):
    whole = "😀 One two three"
    page.stages.text = "😀 One **two** three"
    page.stages.pause_at = 13
    with browser.tab(page.url, WIDE) as tab:
        tab.click("System prompt")
        tab.fill("#system", "Be brief.")
        tab.send("First?")
        tab.fill("#prompt", "Half a th")
        tab.reload()
        tab.shows(".writing .text", "😀 One **tw")
        tab.has_typed("Half a th")
        page.stages.pause_at = 17
        tab.shows(".writing .text", "😀 One two")
        page.stages.go_on = True
        tab.shows("#send", "Send")

        with tab.another() as other:
            other.goto(page.url)
            other.click("First?")
            other.shows(".text", whole)
            other.ask("Second?")
        tab.shows(".question", "First?", "Second?")
        tab.shows("#send", "Send")
        tab.ask("Third?")
        assert page.last_prompt().count("Be brief.") == 1 and "Second?" in page.last_prompt()

        page.fail()
        tab.click("Try again")
        tab.contains(".failed", "It has broken.")
        tab.shows(".text", whole, whole, whole)

        page.stages.refusal = None
        tab.click("Edit", ".exchange:nth-child(2) button")
        tab.fill(".editor textarea", "Other?")
        tab.click("Send again")
        tab.shows(".question", "First?", "Other?")
        tab.click("‹")
        tab.shows(".question", "First?", "Second?", "Third?")

        tab.click("✕")
        tab.click("Delete")
        tab.shows("#history li, .exchange")


def test_a_phone_comes_by_the_qr_code_waits_for_a_friend_and_later_gets_a_typed_key(browser, page):
    address = page.url.replace("127.0.0.1", AT_HOME)
    page.switch_off("Bo")
    page.stages.text = "שלום, עולם!"
    with browser.tab(link_with_key(address, stored_key(page.folder, page.keys, HOME_KEY)), NARROW) as tab:
        tab.shows("#doing", "Waiting for Bo to be on.")
        assert tab.run("() => [location.hash, isSecureContext]") == ["", False]
        tab.fill("#prompt", "מה")
        assert tab.run(IS_LEFT_TO_INPUT_METHOD)
        tab.send("מה נשמע?")
        tab.contains(".note", "Waiting for Bo to be on.")
        tab.screenshot("waiting-narrow")
        tab.reload()
        tab.shows("#send", "Stop")
        page.switch_on()
        tab.click(selector="[aria-label='Copy the answer']")
        assert [tab.style(name, "direction") for name in (".question", ".text")] == ["rtl", "rtl"]
        tab.fill("#prompt", "")
        tab.press("Control", "v")
        tab.has_typed(page.stages.text)

        page.keys.revoke("home")
        tab.reload()
        tab.fill("#key-text", page.keys.create("home"))
        tab.click("Use this key")
        tab.contains("#people", "Olga")
        assert tab.style("#key", "display") == "none"
        tab.has_typed(page.stages.text)
        tab.shows("#history li, .exchange")
        assert tab.style("#commands", "display") == "none"


def test_the_host_invites_adds_a_file_and_starts_the_next_version(browser, host_page, finish):
    page = host_page
    page.switch_on()
    write_chats(chats := page.homes.at("Olga") / "cooks.jsonl", range(24))
    with browser.tab(page.url, WIDE) as tab:
        tab.click(selector="#show-club")
        tab.click("Invite a friend", "summary")
        tab.fill("[name=name]", "Di")
        tab.reload()
        tab.click(selector="#show-club")
        tab.click("Invite a friend", "summary")
        tab.click("Make the invitation")
        ticket = next(one for one in finish(page, "invite")[1].splitlines() if one.endswith("| tessera join -"))
        tab.shows(".ticket .code", ticket)
        tab.contains(".output", "joins club as Di.")

        tab.click("Add a file", "summary")
        tab.run(CHOOSE_FILE, f"{MARKUP}.jsonl", chats.read_text())
        tab.click("Show what would be sent")
        finish(page, "file")
        tab.contains(".output", "has a spoon")
        tab.screenshot("commands-wide")
        assert tab.run(LINES, "#people .roles") == [1, 1, 1]  # the host has the most
        tab.click("Send it to the club")
        finish(page, "file")
        tab.contains("#will-learn", MARKUP)
        tab.shows("img")

        tab.resize(NARROW)
        tab.click("Train the next version", "summary")
        tab.click(selector="[data-kind=version] summary:has(+ label)")
        tab.fill("[name=steps]", "many")
        tab.click("Start the training")
        tab.contains("#commands .problem", "whole number")
        tab.screenshot("commands-narrow")
        tab.fill("[name=steps]", "4")
        tab.click("Start the training")
        finish(page, "version")
        tab.contains("#commands .waiting", "The club starts again")
    assert [one[-2:] for one in page.handed_over] == [["--continue", "train.steps=4"]]


def test_a_version_shows_its_scores_and_answers_before_and_after(browser, page, monkeypatch):
    scores = Scores.of((2.0, 0.1, 0.0), (0.01, 0.1, 1.65))
    versions = ClubFolder.versions
    monkeypatch.setattr(ClubFolder, "versions", lambda club: [replace(one, scores=scores) for one in versions(club)])
    page.switch_on()
    page.stages.text = "It is <b>four</b>."
    with browser.tab(page.url, WIDE) as tab:
        tab.click(selector="#show-club")
        tab.contains("#versions", "it is 99 % sure of their words, and was 14 %")
        tab.contains("#versions .waiting", "moved too far")
        tab.click("Show answers before and after")
        tab.contains(".compared p:nth-child(6)", "Version 1: It is <b>four</b>.")
        tab.contains(".compared", "What is 2+2?")
        tab.screenshot("scores-wide")
    assert [one.is_base for one in page.stages.asked] == [True, False] * 2


def test_formulas_are_typeset_and_fit_a_narrow_screen(browser, page):
    for name, title in enumerate(["When does our garden club meet?", "Which roses like shade?"]):
        page.call(f"/api/conversations/{name}", {"exchanges": [{"question": title, "answers": []}]}, "PUT")
    page.stages.text = LESSON
    page.switch_on()
    with browser.tab(page.url, WIDE) as tab:
        tab.contains("#model", "Version 1")
        tab.ask("How large is a round flower bed?")
        numerator, denominator = tab.run(FRACTION)
        assert numerator + 10 < denominator and tab.style("td:last-child", "textAlign") == "right"
        tab.contains(".text", "2*3*4")
        tab.click(selector="#show-club")
        tab.screenshot("lesson-wide")
        tab.click(selector="#show-club")
        tab.resize(NARROW)
        tab.screenshot("lesson-narrow")
