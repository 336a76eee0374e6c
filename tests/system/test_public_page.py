"""An open run with real processes, watched in one tab through Copy, a stop, a resume and a kill."""

import json
import re
import time
from email.utils import formatdate

import pytest

from benchmarks.open.journey import PACE, RUN, Story, settings_in
from benchmarks.testbed.loopback_club import loopback_club
from orchestrator.cli.main import main
from orchestrator.open_run.public_page.summary import NO_NEWS_S
from tests.browser import browser_at, expect, needs_chromium, screenshot
from tests.orchestrator.open_run.public_page.test_open_tab import claims_of_work
from tests.orchestrator.open_run.public_page.test_sharing import QuietHandler, served
from tests.ports import free_ports
from tests.system.test_open_run import TWIN
from tests.tabs import HANGS_S

pytestmark = [pytest.mark.system, needs_chromium]


def test_an_open_tab_and_the_report_stay_true_after_copy_a_stop_and_a_kill(tmp_path, forking, monkeypatch, capsys):
    homes = {name: tmp_path / name for name in ("lab", "Zoë_Müller")}
    report = homes["lab"] / "outputs" / RUN
    with loopback_club(homes, forking) as machines, served(homes["lab"] / "page") as url:
        lab, zoe = machines.friends
        story = Story(lab)
        lab.command = ["simulate", "--config", TWIN, *settings_in(lab.folder), PACE, "layout.holders=0"]
        lab.command += [f"public.listen=127.0.0.1:{free_ports(1)[0]}"]
        lab.switch_on()
        story.open()
        story.come(zoe)
        with browser_at(url) as tab:
            tab.get_by_role("button", name="Copy").first.click()
            story.await_work(zoe)
            lab.run("stop", RUN)
            lab.process.wait(HANGS_S)
            expect(tab.locator("#state")).to_have_text("stopped")
            expect(tab.locator(".done")).to_contain_text(f"step {len(lab.steps(RUN))} of")
            assert claims_of_work(tab) == []
            screenshot(tab, "real-stopped")
            assert main(["shares", str(report)]) == 0
            share = re.search(r"Zoë_Müller[^%]* ([\d.]+%)", capsys.readouterr().out)[1]
            assert tab.locator(".place1 [data-cell=share]").inner_text() == share
            stopped = json.loads((report / "report.json").read_text())
            assert [one["state"] for one in stopped["participants"] if zoe.name in one["name"]] == ["left"]
            assert "UnicodeEncodeError" not in lab.said()

            lab.switch_on()
            expect(tab.locator("#state")).to_have_text("training")
            lab.cut_power()
            later = formatdate(time.time() + 2 * NO_NEWS_S, usegmt=True)
            monkeypatch.setattr(QuietHandler, "date_time_string", lambda *_: later)
            expect(tab.locator("#state")).to_have_text("no news")
            assert claims_of_work(tab) == []
            screenshot(tab, "real-killed")
            assert re.search(r"(running|waiting) as of \d{4}-", (report / "report.html").read_text())
