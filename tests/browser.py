"""Headless Chromium before a member's page."""

from __future__ import annotations

import contextlib
import shutil

import pytest
from playwright.sync_api import Error, expect, sync_playwright

from tests.tabs import HANGS_S, NavigatingError, Tab

needs_chromium = pytest.mark.skipif(not shutil.which("chromium"), reason="needs chromium")
WIDE, NARROW = {"width": 1280, "height": 860}, {"width": 390, "height": 800}
AT_HOME = "member.test"
"""Leads to loopback, but both the page and the browser take it for another machine of the home network."""
ARGUMENTS = [
    "--no-proxy-server",
    "--disable-background-networking",
    f"--host-resolver-rules=MAP {AT_HOME} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


class Chromium:
    def __init__(self, browser):
        self._browser = browser

    @contextlib.contextmanager
    def page(self, url, viewport=WIDE):
        """Yield Playwright's tab. It must have no error of a script, no dialog and no request to another host."""
        origin = "/".join(url.split("/")[:3])
        wrong = []

        def watch(tab):
            tab.on("pageerror", wrong.append)
            tab.on("dialog", lambda dialog: (wrong.append(dialog.message), dialog.dismiss()))
            tab.on("request", lambda request: request.url.startswith((origin, "data:")) or wrong.append(request.url))

        with contextlib.closing(self._browser.new_context(viewport=viewport)) as context:
            context.set_default_timeout(HANGS_S * 1000)
            context.on("page", watch)
            tab = context.new_page()
            tab.goto(url)
            yield tab
        assert not wrong

    @contextlib.contextmanager
    def tab(self, url, viewport):
        with self.page(url, viewport) as page:
            yield ChromiumTab(page)


class ChromiumTab(Tab):
    browser_name = "chromium"

    def __init__(self, page):
        self._page = page

    def run(self, function, *arguments):
        try:
            return self._page.evaluate(f"values => ({function})(...values)", list(arguments))
        except Error as error:
            if "context was destroyed" in error.message:
                raise NavigatingError(error.message) from None
            raise

    def press(self, *keys):
        self._page.keyboard.press("+".join(keys))

    def goto(self, url):
        self._page.goto(url)

    def reload(self):
        self._page.reload()

    def resize(self, viewport):
        self._page.set_viewport_size(viewport)

    def save_picture(self, path):
        self._page.screenshot(path=path)

    @contextlib.contextmanager
    def another(self):
        with contextlib.closing(self._page.context.new_page()) as page:
            yield ChromiumTab(page)


@contextlib.contextmanager
def chromium():
    """Yield one that can look up no name."""
    expect.set_options(timeout=HANGS_S * 1000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=ARGUMENTS)
        with contextlib.closing(browser):
            yield Chromium(browser)


@contextlib.contextmanager
def browser_at(url):
    """Yield Playwright's tab in a new Chromium."""
    with chromium() as browser, browser.page(url) as tab:
        yield tab


def send(tab, text):
    tab.get_by_label("Your message").fill(text)
    tab.get_by_label("Your message").press("Enter")


def ask(tab, text):
    """Send a message, and return its answers once they are complete."""
    count = tab.locator(".exchange").count()
    send(tab, text)
    expect(tab.locator(".exchange")).to_have_count(count + 1)
    expect(tab.locator("#send")).to_have_text("Send")
    return tab.locator(".exchange").last.locator(".answer")


def screenshot(tab, name):
    ChromiumTab(tab).screenshot(name)
