from __future__ import annotations

import contextlib
import json
import shutil
import urllib.error
import urllib.request
from dataclasses import replace

import pytest

from actors.inference.serving.requests import Reason, RefusedError
from actors.limits.allowance import LEAVE
from orchestrator.cli.main import main
from orchestrator.club.member_page.jobs import Jobs
from orchestrator.club.member_page.page import PORT_FILE, MemberPage
from orchestrator.club.member_page.server import RunNow
from orchestrator.config.run_config import RunConfig
from orchestrator.inference.answering.page_proxy import PageProxy
from orchestrator.inference.gateway.choices import Choice
from tests.orchestrator.club.conftest import finished  # noqa: F401
from tests.orchestrator.club.homes import Machines
from tests.orchestrator.inference.gateway.support import marked_vocabulary, serving, until
from tests.orchestrator.telemetry import runs
from tests.ports import free_ports
from tests.releases.clubs import site_folder

WAITING_PROGRAM = 'until [ -e "$0/$$" ]; do [ -d "$0" ] || exit; sleep 0.05; done; cat "$0/$$.txt"; exit $(cat "$0/$$")'
CHOICES = {"our/model:v2": Choice(7), "our/model:base": Choice(is_base=True)}


class Page:
    """A page in the last release's club, before stages that write a given text."""

    def __init__(self, homes, served, page, port, folder, handed_over):
        self.homes = homes
        self.stages = served.stages
        self.keys = served.keys
        self.page = page
        self.port = port
        self.url = f"http://127.0.0.1:{port}"
        self.folder = folder
        self.handed_over = handed_over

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

    def job(self, kind):
        return self.call("/api/club")[1]["commands"]["jobs"].get(kind)

    def last_prompt(self):
        return marked_vocabulary().tokenizer.decode(self.stages.asked[-1].prompt)

    def call(self, path, body=None, method=None, **headers):
        """Return the status and the last line of the reply."""
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        request = urllib.request.Request(self.url + path, data, named, method=method)
        try:
            reply = urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60)
        except urllib.error.HTTPError as refused:
            reply = refused
        with reply:
            return reply.status, json.loads(reply.read().splitlines()[-1])


@contextlib.contextmanager
def opened(homes, tmp_path, name="Ada", port=0, **serve):
    folder = site_folder(homes.at(name))
    handed_over = []
    port = port or free_ports(1)[0]
    (folder / PORT_FILE).write_text(str(port))
    with serving(tmp_path, vocabulary=marked_vocabulary(), choices=CHOICES) as served:
        config = RunConfig()
        config = replace(config, serve=replace(config.serve, keys_file=str(served.keys.path), **serve))
        with MemberPage(folder, config, homes.console, hand_over=handed_over.append) as page:
            page.run_now = lambda: RunNow(gateway=PageProxy("127.0.0.1", served.port, served.guard.own_key))
            yield Page(homes, served, page, port, folder, handed_over)
            (folder / LEAVE).touch()  # or this process would keep the port for the command's next run


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch):
    monkeypatch.setattr("orchestrator.club.member_page.answering.RETRY_S", 0.05)


@pytest.fixture
def page(finished, tmp_path):  # noqa: F811
    with opened(finished, tmp_path) as found:
        yield found


@pytest.fixture
def host_page(finished, tmp_path):  # noqa: F811
    Machines(finished).settle(2)  # a next version needs all members to have run this release
    finished.at("Olga")
    finished.start_host()  # so that the club remembers her settings
    with opened(finished, tmp_path, "Olga") as found:
        yield found


@pytest.fixture
def finish(tmp_path, monkeypatch, capsys):
    """Spares each job its imports: its process waits until `finish` has run its command in this one."""
    (results := tmp_path / "results").mkdir()
    monkeypatch.setattr("orchestrator.club.member_page.jobs.PROGRAM", ("sh", "-c", WAITING_PROGRAM, str(results)))

    def run(page, kind):
        until(lambda: (page.job(kind) or {}).get("state") == "running")
        job = Jobs(page.folder).find(kind)
        capsys.readouterr()
        code = main(job.arguments)
        (results / f"{job.process}.txt").write_text("".join(capsys.readouterr()))
        (results / "code").write_text(str(code))
        (results / "code").rename(results / str(job.process))
        until(lambda: page.job(kind)["state"] != "running")
        return page.job(kind)["state"], "\n".join(page.job(kind)["lines"])

    yield run
    shutil.rmtree(results)
