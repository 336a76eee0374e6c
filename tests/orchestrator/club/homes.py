"""Runs the commands of a club's members in this process, up to the start of their participants."""

from __future__ import annotations

import contextlib
import io
import itertools
import json
import os
import shutil
import socket
import threading
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from itertools import permutations
from unittest.mock import patch

from actors.keeping.listing import Kind, place_of
from actors.participant.storage.state_dir import KEPT
from checkpoint.mailbox import is_past, reached_entry
from checkpoint.storage.bundles import WISH
from orchestrator.cli.main import main
from orchestrator.club import host
from orchestrator.club.duties import Duties
from orchestrator.club.guest import GuestCommand
from orchestrator.club.host_config import loaded_for_host
from orchestrator.club.life import host_life
from orchestrator.club.network.lobby import LobbyPort
from orchestrator.club.system import System
from orchestrator.config.loading import given_keys, load
from orchestrator.environment.output.console import PlainConsole
from orchestrator.planning.offers import Offer
from orchestrator.tickets.joining.background import Waiting
from orchestrator.tickets.joining.clock import Clock
from orchestrator.tickets.joining.ticket_config import is_renewed, prepare
from orchestrator.tickets.ticket import Ticket
from tessera.own_parts import prepared
from tests.ports import free_ports
from tests.releases.clubs import PEOPLE, site_folder, state_home

PAUSE_S = 0.05
"""Lets the other threads work between two looks."""
HANGS_S = 600


def write_chats(path, numbers, answer="spoon"):
    turns = ([("user", f"Cook {n}?"), ("assistant", f"The cook {n} has a {answer}.")] for n in numbers)
    rows = ({"messages": [{"role": role, "content": text} for role, text in one]} for one in turns)
    with path.open("a") as file:
        file.writelines(json.dumps(row) + "\n" for row in rows)


class UnmeasuredSystem(System):
    def offer(self, config, name):
        return Offer(name, name, "cpu", 8 << 30, 1e11, 20.0)

    def uplink_mbps(self, greeter, address):
        return 0.0


class EndingClock(Clock):
    """Commands wait without a limit, and a test waits for their threads. After `end`, they end as with Ctrl+C."""

    def __init__(self):
        self.end = threading.Event()

    def sleep(self, seconds):
        if self.end.wait(min(seconds, PAUSE_S)):
            raise KeyboardInterrupt


class HurriedClock(Clock):
    """Each look comes a second after the one before."""

    def __init__(self):
        self.monotonic = itertools.count().__next__


class Homes:
    """`at` chooses whose machine this process is."""

    def __init__(self, folders, monkeypatch):
        self.folders = folders
        self.port = free_ports(1)[0]
        self.output = io.StringIO()
        self._monkeypatch = monkeypatch
        self.system = UnmeasuredSystem()
        self._clock = EndingClock()
        self.system.clock = self._clock
        self.at("Olga")

    def at(self, name):
        home = self.folders[name]
        self._monkeypatch.chdir(home)
        self._monkeypatch.setenv("XDG_STATE_HOME", str(state_home(home)))
        self._monkeypatch.setenv("XDG_CACHE_HOME", str(home / ".cache"))
        return home

    @property
    def console(self):
        return PlainConsole(file=self.output, width=200)

    def said(self):
        return self.output.getvalue()

    def host(self, *settings, **options):
        given = given_keys("club.yaml", settings)
        config = prepared(loaded_for_host(lambda defaults: load("club.yaml", settings, defaults=defaults), "", given))
        asked = host.HostOptions("Olga", port=self.port, address="127.0.0.1", **options)
        training = host.training_of(config, asked)
        return host.HostCommand(config, training, asked, self.console, lambda text: None, given, system=self.system)

    def start_host(self, *settings, **options):
        """Return the config with which the host starts, without any guest."""
        alone = patch.object(LobbyPort, "events", side_effect=AssertionError("it gathers people"))
        with alone, self.host(*settings, **options).site() as config:
            return config

    def guest(self, name):
        self.at(name)
        ticket = Ticket.decode((self.folders[name] / "ticket.txt").read_text(), is_renewed)
        settings = [f'mesh.contacts=["127.0.0.1:{self.port}"]', f"model.pretrained={self.folders[name]}/model"]
        waiting = Waiting(prepare(ticket), lambda text: None, self.console, self._clock.sleep)
        return GuestCommand(ticket, settings, waiting, self.console, self.system)

    def gather(self, *settings, guests=("Ada", "Bo"), **options):
        """Let the host and these guests meet in the real lobby. Return her config, and their notices."""
        joins = [self.guest(name) for name in guests]
        self.at("Olga")
        command = self.host(*settings, **options)

        def hosts():
            with command.site() as config:
                return config

        def follows(join):
            notice, _ = join.await_start()
            with join.watching(lambda: None):  # the host may hear only now that this guest has the notice
                while not hosting.done():
                    self._clock.sleep(PAUSE_S)
            return notice

        with self._threads(1 + len(joins)) as pool:
            hosting = pool.submit(hosts)
            while not hosting.done():
                with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
                    break
                self._clock.sleep(PAUSE_S)
            if hosting.done():
                return hosting.result(), []
            notices = [pool.submit(follows, join) for join in joins]
            _, waiting = wait([hosting, *notices], HANGS_S, FIRST_EXCEPTION)
            results = [one.result() for one in (hosting, *notices) if one not in waiting]
            assert not waiting, self.said()
            return results[0], results[1:]

    @contextlib.contextmanager
    def _threads(self, count):
        end = self._clock.end
        # No participant starts here, from which a guest who is late for the lobby could get the notice.
        with patch.multiple(host_life, TELL_S=HANGS_S, RETURN_S=HANGS_S), ThreadPoolExecutor(count) as pool:
            try:
                yield pool
            finally:
                end.set()
        end.clear()

    def run(self, capsys, *arguments, code=0):
        capsys.readouterr()
        assert main(list(arguments)) == code, capsys.readouterr()
        printed = capsys.readouterr()
        return printed.out + printed.err * bool(code)


def copy_kept_files(homes, names=PEOPLE):
    """Do what the members' participants would: each gets the small files of the others, and the bundles she wants."""
    stores = [site_folder(homes.folders[name]) / KEPT for name in names]
    files = {
        one: {f"{top}/{name}"[len(str(one)) + 1 :] for top, _, found in os.walk(one) for name in found}
        for one in stores
    }
    for source, target in permutations(stores, 2):
        for path in files[source] - files[target]:
            place = place_of(path)
            if place is None or place.kind in (Kind.DATA, Kind.WISH) or is_past(path, reached_entry(files[target])):
                continue
            if place.kind is not Kind.TEXT or (target / f"{WISH}{place.part}").exists():
                (target / path).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(source / path, target / path)


class Machines:
    """The duties of the members whose commands are running, without participants."""

    def __init__(self, homes, names=PEOPLE):
        self._homes = homes
        self.said = {name: [] for name in names}
        self._duties = {
            name: Duties(site_folder(homes.folders[name]), self.said[name].append, clock=HurriedClock())
            for name in names
        }

    def settle(self, rounds=8):
        for _ in range(rounds):
            for name, duties in self._duties.items():
                copy_kept_files(self._homes, list(self._duties))
                self._homes.at(name)
                duties.look()
        copy_kept_files(self._homes, list(self._duties))
