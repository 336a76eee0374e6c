"""Labs on their login nodes, each with a home folder. Their commands run in this process, and share one mailbox."""

from __future__ import annotations

import io
import re

from orchestrator.cli.main import main
from orchestrator.club.folder.remembered import remembered_join
from orchestrator.club.folder.stored_state import standing_of
from orchestrator.club.guest import GuestCommand
from orchestrator.club.log.head import current_notice
from orchestrator.club.system import System
from orchestrator.environment.output.console import PlainConsole
from orchestrator.tickets.joining.background import Waiting
from orchestrator.tickets.joining.ticket_config import is_renewed, prepare
from orchestrator.tickets.ticket import Ticket

RUN = """
run_id: labs
model: {preset: tiny-1.5m, num_layers: 6}
layout: {stages: STAGES}
codec: {name: dense}
data: {source: corpus.txt}
train: {steps: 6, num_microbatches: 2, microbatch_size: 2, seq_len: 16}
"""
CPU = "{device: cpu, tflops: 0.1}"
TWO_RANKS = "{device: cpu, tflops: 0.1, ranks: 2}"
CARDS = "{gpu: rtx-4090, gpus: 4}"
FOUNDING = "labs.founding"


def write_plans(folder, machines, stages=0):
    """Write the files that labs agree on by mail. `machines` has each lab's list, by its name."""
    sites = (f"  - {{name: {name}, up_mbps: 10000, machines: [{', '.join(own)}]}}\n" for name, own in machines.items())
    (folder / "sites.yml").write_text(f"sites:\n{''.join(sites)}")
    (folder / "run.yaml").write_text(RUN.replace("STAGES", str(stages or sum(map(len, machines.values())))))
    (folder / "corpus.txt").write_text("".join(f"Lab {n} has {n * 7 % 13} cards on day {n % 5}.\n" for n in range(900)))


def code_in(printed):
    return re.search(r"The code of this list is (\S+)\.", printed)[1]


def is_ready(labs, box):
    standing = standing_of(labs.box(box), labs.box(box) / box, labs.notice(box))
    return standing.awaits_first_jobs and not standing.is_unconfirmed


class Labs:
    """The first lab hosts. `mail` is the folder in which all commands run."""

    def __init__(self, folder, monkeypatch, capsys):
        self.folder = folder
        self.mail = folder / "mail"
        self.mail.mkdir(parents=True, exist_ok=True)
        self._monkeypatch = monkeypatch
        self._capsys = capsys

    def at(self, lab):
        self._monkeypatch.chdir(self.mail)
        self._monkeypatch.setenv("XDG_STATE_HOME", str(self.folder / lab))
        self._monkeypatch.setenv("XDG_CACHE_HOME", str(self.folder / "cache"))

    def run(self, lab, *arguments, code=0):
        self.at(lab)
        self._capsys.readouterr()
        assert main(list(arguments)) == code, self._capsys.readouterr()
        printed = self._capsys.readouterr()
        return " ".join((printed.out + printed.err).split())

    def invite(self, machines, *settings, stages=0):
        write_plans(self.mail, machines, stages)
        options = ["--config", "run.yaml", "--name", "A", "--relay", "127.0.0.1:1", "--sites", "sites.yml"]
        return self.run("A", "host", *options, *settings)

    def declare(self, lab, *settings, code=0):
        return self.run(lab, "join", "--ticket-file", f"{lab}.tickets", "--sites", "sites.yml", *settings, code=code)

    def found(self, machines, *settings, stages=0, chosen=None):
        """Take all steps of the founding, and return what its cut has printed. `chosen`: the labs' own settings."""
        self.invite(machines, *settings, stages=stages)
        others = list(machines)[1:]
        for lab in others:
            self.declare(lab, *(chosen or {}).get(lab, ()))
        printed = self.run("A", "host", "--found", *(f"{lab}.declaration" for lab in others))
        for lab in others:
            self.run(lab, "join", "--approve", FOUNDING, "--code", code_in(printed))
        return printed

    def box(self, name):
        return self.folder / name.partition("-")[0] / "tessera" / "joined" / "labs" / name

    def notice(self, name):
        return current_notice(self.box(name), (self.box(name) / name / "ca.pem").read_bytes())

    def job_config(self, lab, free=None, *settings):
        """Return the config with which `tessera join` would start on a node whose cards have this memory free."""
        self.at(lab)
        text, settings = remembered_join("", settings)
        ticket = Ticket.decode(text, is_renewed)
        console = PlainConsole(file=io.StringIO())
        system = System()
        system.free_memory = lambda: free
        waiting = Waiting(prepare(ticket), lambda text: None, console)
        return GuestCommand(ticket, settings, waiting, console, system).config(self.notice(ticket.name))
