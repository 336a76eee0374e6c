"""Labs whose jobs run change their minds on their login nodes."""

from __future__ import annotations

import json
import re
import shutil

import pytest

from tests.orchestrator.club.labs import CPU, FOUNDING, code_in, write_plans
from tests.ports import free_ports
from tests.system.commands.conftest import ended, in_job  # noqa: F401
from tests.system.commands.test_labs import mail
from tests.system.conftest import HANGS_S

pytestmark = pytest.mark.system
RUN = ("train.steps=100000", "checkpoint.interval=5", "checkpoint.keep_last=1000", "emulate.tokens_per_s=100")


def found(club, address, port):
    """Take all steps of the founding, and return the relay's key."""
    host, *guests = club.friends
    write_plans(host.folder, {lab.name: [CPU] for lab in club.friends})
    options = ["--name", host.name, "--relay", address, "--port", str(port), "--sites", "sites.yml"]
    key = re.search(r"tessera relay (\w+)", host.run("host", "--config", "run.yaml", *options, *RUN))[1]
    for lab in guests:
        for name in ("sites.yml", "corpus.txt", f"{lab.name}.tickets"):
            mail(name, host, lab)
        lab.run("join", "--ticket-file", f"{lab.name}.tickets", "--sites", "sites.yml", "data.source=corpus.txt")
        mail(f"{lab.name}.declaration", lab, host)
    code = code_in(host.run("host", "--found", *(f"{lab.name}.declaration" for lab in guests)))
    for lab in guests:
        mail(FOUNDING, host, lab)
        lab.run("join", "--approve", FOUNDING, "--code", code)
    return key


def agree(club, asker, other, setting):
    code = re.search(r"Its code is (\S+)\.", asker.run("set", "labs", setting))[1]
    club.wait(lambda: code in other.run("set", "labs"), f"the request for {setting}")
    other.run("trustee", "approve", "--request", code)


def test_labs_go_back_change_an_interval_stop_and_return_from_their_keys(ended, in_job):  # noqa: F811
    relay_port, port = free_ports(2)
    address = f"127.0.0.1:{relay_port}"
    with ended.homes("A", "B", "C") as club:
        a, b, c = club.friends
        club.consents = False
        a.spawn(["relay", found(club, address, port), "--listen", address], "relay.txt")

        def submit():
            for lab in club.friends:
                lab.command = ["slurm", "host" if lab is a else "join"]
                lab.switch_on()

        def trained():
            return [step["step"] for step in a.steps("labs")]

        submit()
        club.wait(lambda: len(trained()) >= 13, "two checkpoints")
        agree(club, b, c, "checkpoint.resume_commit=5")
        club.wait(lambda: trained().count(6) == 2, "the way back")
        first, again = (step["loss"] for step in a.steps("labs") if step["step"] == 6)
        assert again == first
        agree(club, c, a, "checkpoint.interval=7")
        club.wait(lambda: re.search(r"From step \d+: checkpoint.interval=7", b.run("set", "labs")), "the new interval")

        assert "writes a checkpoint" in a.run("stop", "labs")
        for lab in club.friends:
            lab.process.wait(HANGS_S)
        status = json.loads(b.run("status", "--json"))
        last = a.steps("labs")[-1]
        assert (status["step"], status["loss"]) == (last["commit"], last["loss"])
        assert status["report"] == str(b.folder / "outputs" / "joined" / "B" / "labs" / "report.html")

        b.run("backup", "--keys-only", "keys.backup")
        shutil.rmtree(b.folder / ".local" / "state")
        b.run("restore", "keys.backup")
        submit()
        club.wait(lambda: trained()[-1] >= last["commit"] + 9, "further steps")
        listed = re.search(r"checkpoints of step ([\d, ]+)\.", c.run("set", "labs"))[1]
        later = [commit for commit in map(int, listed.split(",")) if commit > last["commit"]]
        assert later and all(commit % 7 == 0 for commit in later)
