"""Labs found a club from their login nodes, train in jobs that start at different times, and export the model."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from tests.orchestrator.club.labs import CPU, FOUNDING, TWO_RANKS, code_in, write_plans
from tests.ports import free_ports
from tests.system.commands.ended import STOPPED, end
from tests.system.conftest import HANGS_S

pytestmark = pytest.mark.system


def mail(name, sender, *recipients):
    for recipient in recipients:
        shutil.copy(sender.folder / name, recipient.folder)


@pytest.mark.commands("host", "join", "relay", "slurm host", "slurm join", "export", "trustee approve")
def test_three_labs_found_by_mail_train_in_jobs_and_two_of_them_export(ended, in_job):
    relay_port, port = free_ports(2)
    with ended.homes("A", "B", "C") as club:
        a, b, c = club.friends
        club.consents = False
        write_plans(a.folder, {"A": [CPU], "B": [TWO_RANKS], "C": [CPU]})
        address = f"127.0.0.1:{relay_port}"
        options = ["--name", "A", "--relay", address, "--port", str(port), "--sites", "sites.yml"]
        key = re.search(r"tessera relay (\w+)", a.run("host", "--config", "run.yaml", *options))[1]
        mail("sites.yml", a, b, c)
        for lab, settings in ((b, ["local.data_parallel=2", "local.zero_stage=3"]), (c, [])):
            mail(f"{lab.name}.tickets", a, lab)
            lab.run("join", "--ticket-file", f"{lab.name}.tickets", "--sites", "sites.yml", *settings)
            mail(f"{lab.name}.declaration", lab, a)
        code = code_in(a.run("host", "--found", "B.declaration", "C.declaration"))
        mail(FOUNDING, a, b, c)
        for lab in (b, c):
            lab.run("join", "--approve", FOUNDING, "--code", code)

        relay = a.spawn(["relay", key, "--listen", address], "relay.txt")
        for lab, action in ((c, "join"), (b, "join"), (a, "host")):  # the host's job is the last to leave its queue
            lab.command = ["slurm", action]
            lab.switch_on()
            club.wait(lambda lab=lab: lab.has_said("This machine trains"), f"the job of {lab.name}")
        for lab in club.friends:
            assert lab.process.wait(HANGS_S) == 0, lab.said()
        assert end(relay, HANGS_S) in (0, STOPPED)
        assert [step["step"] for step in a.steps("labs")] == list(range(6))
        assert b.has_said("B computes on 2 x CPU")

        asked = c.run("export", "labs", "model", "--request", "export.request")
        assert "of the trustees A, B, C" in asked and re.search(r"which [AB] wrote\.", asked)
        kept = re.search(r"copy their folders \S+ into (\S+)\.", asked)[1]
        mail("export.request", c, a)
        request = re.search(r"the code of your request, (\w+)", asked)[1]
        approved = a.run("trustee", "approve", "export.request", "--request", request, "--out", "A.approval")
        sealed = Path(re.search(r"send the folder (\S+)\.", approved)[1])
        shutil.copytree(sealed, Path(kept) / sealed.name, dirs_exist_ok=True)
        refused = c.run("export", "labs", "model", "--wait", "1", code=2)  # all files, but only one lab's key
        assert "needs the consent" in refused and not (c.folder / "model").exists()
        mail("A.approval", a, c)
        assert "Wrote the model of step 6" in c.run("export", "labs", "model", "--approval", "A.approval")
