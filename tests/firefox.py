"""Debian's Firefox, headless, driven by WebDriver BiDi. Playwright sends commands that its ESR does not know yet."""

from __future__ import annotations

import base64
import contextlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
from pathlib import Path

import pytest
from websockets.sync.client import connect

from tests.browser import AT_HOME
from tests.tabs import HANGS_S, NavigatingError, Tab

PROGRAM = shutil.which("firefox-esr") or shutil.which("firefox")
needs_firefox = pytest.mark.skipif(not PROGRAM, reason="needs firefox")
PREFERENCES = {
    # It looks up no name, and has no reason to.
    "network.proxy.type": 0,
    "network.dns.disabled": True,
    "network.dns.localDomains": AT_HOME,
    "network.trr.mode": 5,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "dom.push.connection.enabled": False,
    "dom.security.https_first": False,
    "datareporting.policy.dataSubmissionEnabled": False,
    "services.settings.server": "data:,#remote-settings-dummy/v1",
    # These only cost processor time here.
    "browser.newtabpage.enabled": False,
    "browser.newtab.preload": False,
    "browser.startup.page": 0,
    "browser.startup.homepage_override.mstone": "ignore",
    "browser.aboutwelcome.enabled": False,
    "dom.ipc.processPrelaunch.enabled": False,
    "dom.ipc.processCount": 1,
    "dom.ipc.keepProcessesAlive.web": 1,
    "layout.frame_rate": 4,
    "ui.prefersReducedMotion": 1,
}
KEYS = {"Enter": "\ue007", "Control": "\ue009"}


class Firefox:
    """One session. `wrong` gathers errors of scripts and dialogs, and `requests` the addresses that tabs ask for."""

    def __init__(self, socket):
        self._socket = socket
        self._numbers = itertools.count()
        self.wrong = []
        self.requests = []
        self.call("session.new", capabilities={})
        events = ["log.entryAdded", "browsingContext.userPromptOpened", "network.beforeRequestSent"]
        self.call("session.subscribe", events=events)

    def call(self, method, **params):
        number = next(self._numbers)
        self._socket.send(json.dumps({"id": number, "method": method, "params": params}))
        while (message := json.loads(self._socket.recv(HANGS_S))).get("id") != number:
            event = message["params"]
            if message["method"] == "network.beforeRequestSent":
                self.requests.append(event["request"]["url"])
            elif message["method"] != "log.entryAdded" or event["type"] == "javascript":
                self.wrong.append(event.get("text", event))
        if message["type"] == "error":
            raise NavigatingError(f"{method}: {message['message']}")
        return message["result"]

    @contextlib.contextmanager
    def tab(self, url, viewport):
        self.wrong.clear()
        self.requests.clear()
        tab = FirefoxTab(self, self.call("browser.createUserContext")["userContext"])
        try:
            tab.resize(viewport)
            tab.goto(url)
            yield tab
        finally:
            self.call("browser.removeUserContext", userContext=tab.profile)
        origin = "/".join(url.split("/")[:3])
        assert not self.wrong and [one for one in self.requests if not one.startswith((origin, "data:"))] == []


class FirefoxTab(Tab):
    browser_name = "firefox"

    def __init__(self, firefox, profile):
        self._firefox = firefox
        self.profile = profile
        self._context = firefox.call("browsingContext.create", type="tab", userContext=profile)["context"]

    def _call(self, method, **params):
        return self._firefox.call(method, context=self._context, **params)

    def run(self, function, *arguments):
        source = f"JSON.stringify(({function})(...{json.dumps(arguments)}) ?? null)"
        target = {"context": self._context}
        reply = self._firefox.call(
            "script.evaluate", expression=source, target=target, awaitPromise=False, userActivation=True
        )
        assert reply["type"] == "success", reply
        return json.loads(reply["result"]["value"])

    def press(self, *keys):
        values = [KEYS.get(key, key) for key in keys]
        down = [{"type": "keyDown", "value": value} for value in values]
        up = [{"type": "keyUp", "value": value} for value in reversed(values)]
        self._call("input.performActions", actions=[{"type": "key", "id": "keyboard", "actions": down + up}])

    def goto(self, url):
        self._call("browsingContext.navigate", url=url, wait="complete")

    def reload(self):
        self._call("browsingContext.reload", wait="complete")

    def resize(self, viewport):
        self._call("browsingContext.setViewport", viewport=viewport)

    def save_picture(self, path):
        Path(path).write_bytes(base64.b64decode(self._call("browsingContext.captureScreenshot")["data"]))

    @contextlib.contextmanager
    def another(self):
        other = FirefoxTab(self._firefox, self.profile)
        yield other
        other._call("browsingContext.close")
        self._call("browsingContext.activate")


@contextlib.contextmanager
def firefox():
    """Yield one with a new profile."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home:
        lines = (f"user_pref({json.dumps(name)}, {json.dumps(value)});\n" for name, value in PREFERENCES.items())
        Path(home, "user.js").write_text("".join(lines))
        command = [PROGRAM, "--headless", "--no-remote", "--profile", home, "--remote-debugging-port=0", "about:blank"]
        variables = {"PATH": os.environ["PATH"], "HOME": home, "MOZ_REMOTE_SETTINGS_DEVTOOLS": "1"}
        quiet = subprocess.DEVNULL
        with subprocess.Popen(command, env=variables, stdout=quiet, stderr=quiet, start_new_session=True) as process:
            try:
                with connect(_address(process, Path(home)), proxy=None, max_size=None, open_timeout=HANGS_S,
                             ping_interval=None) as socket:  # fmt: skip
                    yield Firefox(socket)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)


def _address(process, profile):
    deadline = time.monotonic() + HANGS_S
    while process.poll() is None and time.monotonic() < deadline:
        with contextlib.suppress(FileNotFoundError, ValueError):
            return "ws://{ws_host}:{ws_port}/session".format(
                **json.loads((profile / "WebDriverBiDiServer.json").read_text())
            )
        time.sleep(0.1)
    raise TimeoutError(f"Firefox does not listen. Its exit code is {process.returncode}.")
