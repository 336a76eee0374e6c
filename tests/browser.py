"""Headless Chromium before a member's page."""

from __future__ import annotations

import contextlib
import os
import shutil

import pytest
from playwright.sync_api import expect, sync_playwright

needs_chromium = pytest.mark.skipif(not shutil.which("chromium"), reason="needs chromium")
WIDE, NARROW = {"width": 1280, "height": 860}, {"width": 390, "height": 800}
HANGS_MS = 600_000


@contextlib.contextmanager
def browser_at(url):
    """Yield a tab. At the end, it must have had no error of a script, no dialog and no request to another host."""
    expect.set_options(timeout=HANGS_MS)
    with sync_playwright() as playwright:
        arguments = ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=arguments)
        tab = browser.new_page(viewport=WIDE)
        tab.set_default_timeout(HANGS_MS)
        wrong = []
        tab.on("pageerror", wrong.append)
        tab.on("dialog", lambda dialog: (wrong.append(dialog.message), dialog.dismiss()))
        tab.on("request", lambda request: request.url.startswith((url, "data:")) or wrong.append(request.url))
        tab.goto(url)
        yield tab
        browser.close()
    assert not wrong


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
    """Keep a picture in the folder that TESSERA_SCREENSHOTS names, and check that nothing is wider than the screen."""
    assert tab.evaluate("document.documentElement.scrollWidth <= innerWidth")
    if folder := os.environ.get("TESSERA_SCREENSHOTS"):
        tab.screenshot(path=f"{folder}/{name}.png")
