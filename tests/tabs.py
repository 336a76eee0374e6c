"""What a test does with a tab, in whichever browser. Elements are named by CSS selectors."""

from __future__ import annotations

import abc
import contextlib
import os
import time

HANGS_S = 600
USABLE = """(selector, label) => {
    const element = [...document.querySelectorAll(selector)].findLast(one => !label || one.textContent === label);
    if (!element || element.disabled || document.readyState !== 'complete') return null;
    element.scrollIntoView({block: 'nearest'});
    const {x, y, width, height} = element.getBoundingClientRect();
    return element.contains(document.elementFromPoint(x + width / 2, y + height / 2)) ? element : null;
}"""
"""Returns the last such element if a person could click it now: it is shown, and nothing covers it."""


class NavigatingError(RuntimeError):
    """The browser has refused a command, as it does between two documents."""


class Tab(abc.ABC):
    browser_name: str

    @abc.abstractmethod
    def run(self, function, *arguments):
        """Return the result of a JavaScript function."""

    @abc.abstractmethod
    def press(self, *keys):
        """Press keys together."""

    @abc.abstractmethod
    def goto(self, url): ...

    @abc.abstractmethod
    def reload(self): ...

    @abc.abstractmethod
    def resize(self, viewport): ...

    @abc.abstractmethod
    def save_picture(self, path): ...

    @abc.abstractmethod
    def another(self):
        """Return a context manager for a further tab of the same profile."""

    def wait(self, is_right, function, *arguments):
        deadline = time.monotonic() + HANGS_S
        found = None
        while True:
            with contextlib.suppress(NavigatingError):
                if is_right(found := self.run(function, *arguments)):
                    return
            assert time.monotonic() < deadline, f"{arguments} still gives {found!r}"
            time.sleep(0.1)

    def _use(self, selector, label, action):
        function = f"(...named) => {{ const it = ({USABLE})(...named); if (it) {{ {action} }} return Boolean(it); }}"
        self.wait(bool, function, selector, label)

    def click(self, label="", selector="button"):
        self._use(selector, label, "it.click();")

    def fill(self, selector, text):
        self._use(selector, "", "it.focus();")
        self.run("text => Object.assign(document.activeElement, {value: text}).dispatchEvent(new Event('input'))", text)

    def _wait_for_texts(self, selector, is_right):
        function = "selector => [...document.querySelectorAll(selector)].map(one => one.textContent.trim())"
        self.wait(is_right, function, selector)

    def shows(self, selector, *texts):
        """Wait until the elements have exactly these texts."""
        self._wait_for_texts(selector, lambda found: found == list(texts))

    def contains(self, selector, part):
        """Wait until one of the elements has this within its text."""
        self._wait_for_texts(selector, lambda found: any(part in text for text in found))

    def has_typed(self, text):
        self.wait(lambda found: found == text, "() => document.getElementById('prompt')?.value")

    def style(self, selector, name):
        return self.run("(selector, name) => getComputedStyle(document.querySelector(selector))[name]", selector, name)

    def send(self, text):
        self.fill("#prompt", text)
        self.press("Enter")
        self.has_typed("")

    def ask(self, text):
        """Send a message, and wait until its answers are complete."""
        self.send(text)
        self.shows("#send", "Send")

    def screenshot(self, name):
        """Check that nothing is wider than the screen. TESSERA_SCREENSHOTS names a folder for the picture."""
        assert self.run(
            "() => [...document.querySelectorAll('html, #scroller')].every(x => x.scrollWidth <= innerWidth)"
        )
        if folder := os.environ.get("TESSERA_SCREENSHOTS"):
            self.save_picture(f"{folder}/{name}-{self.browser_name}.png")
