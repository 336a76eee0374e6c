"""Runs the commands of labs that have a stored club, in this process."""

from __future__ import annotations

import contextlib
import re
import shlex
import socket

from orchestrator.cli.main import main
from orchestrator.run.local.join_lock import PLACE, only_join
from orchestrator.run.local.shared_home import Place
from tests.releases.labs import log_in, site_folder, unpack_labs


def _refuse(*_):
    raise ConnectionRefusedError


class LoginNodes:
    """The labs of release 96966a0e at one of their stored moments. No job runs, and the relay is off."""

    def __init__(self, moment, folder, monkeypatch, capsys):
        self.homes = unpack_labs(moment, folder)
        self._monkeypatch = monkeypatch
        self._capsys = capsys
        monkeypatch.setenv("TESSERA_JOINED_RUN", "")  # `join` sets it
        monkeypatch.setattr(socket.socket, "connect", _refuse)  # another test may have the stored relay's port

    def at(self, lab):
        log_in(self.homes[lab], self._monkeypatch)
        return self.homes[lab]

    def run(self, lab, line, code=0):
        self.at(lab)
        self._capsys.readouterr()
        assert main(shlex.split(line.removeprefix("tessera "))) == code, self._capsys.readouterr()
        printed = self._capsys.readouterr()
        return " ".join((printed.out + printed.err).split())

    @contextlib.contextmanager
    def job(self, lab):
        """Let job 7 on another node have a lab's folder, and yield the function with which it notes a wait."""
        folder = site_folder(self.at(lab))
        with only_join(folder) as note:
            Place("node3", job="7").write(folder / PLACE)
            yield note


def advised(printed, beginning):
    return re.search(rf"`({beginning}[^`]*)`", printed)[1]
