from __future__ import annotations

import contextlib
import json
import urllib.error
import urllib.request
from dataclasses import replace

import pytest

from actors.serving.requests import Reason, RefusedError
from orchestrator.config.run_config import RunConfig
from orchestrator.gateway.choices import Choice
from orchestrator.member_page.page import PORT_FILE, MemberPage
from orchestrator.member_page.server import RunNow
from orchestrator.telemetry.sinks.page_proxy import PageProxy
from tests.orchestrator.gateway.support import marked_vocabulary, serving
from tests.orchestrator.hosting.conftest import finished  # noqa: F401
from tests.orchestrator.telemetry import runs
from tests.ports import free_ports
from tests.releases.clubs import site_folder

CHOICES = {"our/model:v2": Choice(7), "our/model:base": Choice(is_base=True)}


class Page:
    """Ada's page in the last release's club, before stages that write a given text."""

    def __init__(self, homes, served, page, port):
        self.homes = homes
        self.stages = served.stages
        self.keys = served.keys
        self.page = page
        self.url = f"http://127.0.0.1:{port}"
        self.folder = site_folder(homes.folders["Ada"])

    def _report(self, off):
        members = zip(runs.participants(3, 3), ("Ada", "Olga", "Bo"), strict=True)
        named = [replace(one, name=name, state="dead" if name == off else "active") for one, name in members]
        away = {one.name: one.stage for one in named if one.name == off}
        now = replace(self.page.run_now(), status=replace(runs.status(named, 40, 40), stages=3, away=away))
        self.page.run_now = lambda: now

    def switch_off(self, name):
        self._report(off=name)
        self.stages.refusal = 0, RefusedError(Reason.STAGE_MISSING, "No replica of stage 2 can be reached.")

    def switch_on(self):
        self._report(off="")
        self.stages.refusal = None

    def fail(self, at=0):
        self.stages.refusal = at, RefusedError(Reason.FAILED, "It has broken.")

    def last_prompt(self):
        return marked_vocabulary().tokenizer.decode(self.stages.asked[-1].prompt)

    def call(self, path, body=None, method=None, **headers):
        """Return the status and the last line of the reply."""
        data = None if body is None else json.dumps(body).encode()
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        request = urllib.request.Request(self.url + path, data, named, method=method)
        try:
            reply = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60)
        except urllib.error.HTTPError as refused:
            reply = refused
        with reply:
            return reply.status, json.loads(reply.read().splitlines()[-1])


@contextlib.contextmanager
def opened(homes, tmp_path, **serve):
    folder = site_folder(homes.at("Ada"))
    (port,) = free_ports(1)
    (folder / PORT_FILE).write_text(str(port))
    with serving(tmp_path, vocabulary=marked_vocabulary(), choices=CHOICES) as served:
        config = RunConfig()
        config = replace(config, serve=replace(config.serve, keys_file=str(served.keys.path), **serve))
        with MemberPage(folder, config, homes.console) as page:
            page.run_now = lambda: RunNow(gateway=PageProxy("127.0.0.1", served.port, served.guard.own_key))
            yield Page(homes, served, page, port)


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr("orchestrator.member_page.answering.RETRY_S", 0.05)


@pytest.fixture
def page(finished, tmp_path):  # noqa: F811
    with opened(finished, tmp_path) as found:
        yield found
