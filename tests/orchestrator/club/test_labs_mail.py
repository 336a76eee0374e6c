"""The labs' votes travel: while no job runs, and beside the files of an export. The club is that of a release."""

from __future__ import annotations

import asyncio
import random
import re
import socket
from dataclasses import replace

import pytest

from actors.nat.relay.forwarding import RelayBudget
from actors.nat.tunnel import held_mail
from actors.nat.tunnel.server import TunnelServer
from actors.participant.storage.state_dir import KEPT
from actors.transport.connections.listener_thread import ListenerThread
from actors.transport.gossip import gossip_links
from actors.transport.gossip.gossip_connection import FrameKind
from actors.transport.security.identity import Identity
from actors.transport.wire.errors import WireError
from checkpoint import mailbox
from checkpoint.format.names import CheckpointId
from checkpoint.kept import wish_for
from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from orchestrator.club.folder.host_record import Training
from orchestrator.club.network import mail
from orchestrator.club.network.asking import NETWORK, Network
from orchestrator.club.network.lobby import LobbyPort
from orchestrator.run.doctor.greeting import Greeter, frame, read_frame
from tests.ports import free_ports
from tests.releases.labs import TRAINING, log_in, site_folder, unpack_labs

pytestmark = [pytest.mark.slow, pytest.mark.connected]
EXPORTED = CheckpointId(0, 10)


class Relay(ListenerThread):
    def __init__(self, key):
        super().__init__("relay")
        self.server = TunnelServer(key, RelayBudget(), lambda line: None)
        self.address = f"127.0.0.1:{free_ports(1)[0]}"

    async def _listen(self):
        self._listener = socket.create_server(("127.0.0.1", int(self.address.partition(":")[2])))
        self._serving = asyncio.create_task(self.server.serve(self._listener))

    async def _stop_listening(self):
        self._serving.cancel()
        await asyncio.gather(self._serving, return_exceptions=True)
        self._listener.close()


def identity_of(home):
    return Identity.load_or_create(site_folder(home) / home.name)


@pytest.fixture
def homes(tmp_path):
    return unpack_labs(TRAINING, tmp_path)


@pytest.fixture
def relay(homes, monkeypatch):
    """It is not running yet. Every address in the labs' folders leads to it."""
    relay = Relay(identity_of(homes["north"]).peer_id)
    for name in ("exchange", "exchange_at_relay"):
        real = getattr(Network, name)
        monkeypatch.setattr(Network, name, lambda self, who, _, data, real=real: real(self, who, relay.address, data))
    return relay


@pytest.fixture
def tessera(homes, monkeypatch, capsys):
    def run(lab, *arguments):
        log_in(homes[lab], monkeypatch)
        main(list(arguments))
        printed = capsys.readouterr()
        return " ".join((printed.out + printed.err).split())

    return run


def code_in(printed):
    return re.search(r"Its code is (\S+)\.", printed)[1]


def test_trustees_vote_from_their_login_nodes_while_no_job_runs(relay, tessera):
    proposal = "set", "labs", "optimizer.lr=0.001"
    assert "The others hear of it once your own command runs again" in tessera("east", *proposal)
    with relay:
        proposed = tessera("east", *proposal)
        assert "once your own command runs" not in proposed
        assert "Waiting for 1 more of the trustees: optimizer.lr=0.001" in tessera("north", "set", "labs")
        assert "optimizer.lr=0.001" in tessera("south", "trustee", "approve", "--request", code_in(proposed))
        for lab in ("east", "north"):
            listed = tessera(lab, "set", "labs")
            assert re.search(r"(Agreed, from the next step on|commands to run at once): optimizer.lr=0.001", listed)
        held = relay.server._mail.exchange("nobody", b"")
    assert len(held) == 3 and not any(b"optimizer" in letter or b"log/" in letter for letter in held.values())


def test_a_request_can_be_refused_and_withdrawn_over_the_relay(relay, tessera):
    with relay:
        code = code_in(tessera("east", "set", "labs", "optimizer.lr=0.001"))
        assert tessera("south", "trustee", "refuse", code).startswith("Refused")
        tessera("east", "trustee", "withdraw", code)
        assert "optimizer.lr" not in tessera("north", "set", "labs")


def test_a_changed_letter_is_ignored_and_a_repeated_command_replaces_it(relay, tessera, homes):
    with relay:
        tessera("east", "set", "labs", "optimizer.lr=0.001")
        east = identity_of(homes["east"]).peer_id
        letter = relay.server._mail.exchange("nobody", b"")[east]
        for damaged in (letter[:-200], letter[:900] + bytes([letter[900] ^ 1]) + letter[901:], b"", b"\xc1"):
            relay.server._mail.exchange(east, damaged)
            assert "optimizer.lr" not in tessera("south", "set", "labs")
        tessera("east", "set", "labs")
        assert "optimizer.lr=0.001" in tessera("south", "set", "labs")


def test_a_relay_holds_mail_only_for_its_club_and_within_its_limits(relay, homes, tmp_path, monkeypatch):
    monkeypatch.setattr(held_mail, "MAX_LETTERS", 2)
    east, north, south = map(identity_of, homes.values())
    with relay:
        with pytest.raises(OSError):
            NETWORK.exchange_at_relay(Identity.load_or_create(tmp_path / "stranger"), "", b"junk")
        with pytest.raises(OSError):
            NETWORK.exchange_at_relay(east, "", bytes(held_mail.MAX_LETTER_BYTES + 1))
        largest = bytes(held_mail.MAX_LETTER_BYTES)
        assert NETWORK.exchange_at_relay(east, "", b"oldest") == {}
        assert NETWORK.exchange_at_relay(north, "", largest) == {east.peer_id: b"oldest"}
        assert NETWORK.exchange_at_relay(south, "", b"") == {north.peer_id: largest}


def with_open_export(homes):
    """East wishes for a checkpoint of which it has 3 MB that the host lacks. Return those, and its vote's file."""
    store = Store.open(str(site_folder(homes["east"]) / KEPT))
    wish_for(store, EXPORTED)
    data = f"{EXPORTED.folder}/stage-0000/p0000-east-00009.distcp"
    vote = f"{mailbox.LOG}/{mailbox.until(99)}vote-0123456789abcdef"
    store.create(data, random.Random(0).randbytes(3_000_000))
    store.create(vote, b"a vote")
    return (site_folder(homes["north"]) / KEPT / path for path in (data, vote))


@pytest.fixture
def lobby(homes, monkeypatch):
    """The host's, with its address."""
    log_in(homes["north"], monkeypatch)
    (port,) = free_ports(1)
    training = replace(Training.find("labs"), port=port)
    monkeypatch.setattr(Training, "relays", ())
    with LobbyPort(training, "127.0.0.1", b"notice"):
        yield f"127.0.0.1:{port}"


def courier_of(home, network=NETWORK):
    return mail.Courier(site_folder(home), Greeter(identity_of(home), "labs", home.name), network)


def test_the_files_of_an_open_export_pass_the_hosts_lobby_without_slowing_its_sender(homes, lobby, monkeypatch, caplog):
    pauses = []
    monkeypatch.setattr(gossip_links.GossipConnection, "pause", lambda self, seconds: pauses.append(seconds))
    data, vote = with_open_export(homes)
    courier = courier_of(homes["east"])
    courier.round([lobby], [EXPORTED])
    assert vote.exists()
    while courier.round([lobby], [EXPORTED]):
        pass
    assert data.stat().st_size == 3_000_000
    assert not pauses and "broken off" not in caplog.text


def test_votes_travel_if_large_calls_fail_and_the_user_hears_why(homes, lobby, caplog):
    class BreaksLargeCalls(Network):
        def exchange(self, greeter, address, request):
            if len(request) > 100_000:
                raise WireError("no-hello", "this is no hello")
            return super().exchange(greeter, address, request)

    data, vote = with_open_export(homes)
    courier = courier_of(homes["east"], BreaksLargeCalls())
    for _ in range(2):
        courier.round([lobby], [EXPORTED])
    later = vote.with_name(vote.name.replace("0123", "4567"))
    (site_folder(homes["east"]) / KEPT / mailbox.LOG / later.name).write_bytes(b"a later vote")
    courier.round([lobby], [EXPORTED])
    assert vote.exists() and later.exists() and not data.exists()
    assert caplog.text.count(f"The exchange of files with {lobby} has broken off") == 1


def test_a_caller_skips_the_gossip_that_comes_before_its_answer():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(frame(FrameKind.DATA, b"a ping") + frame(FrameKind.NOTICE, b"the answer"))
        assert read_frame(ours, skips_gossip=True) == b"the answer"


def test_a_host_may_check_the_next_version_of_labs_of_an_earlier_release(homes, relay, tessera):
    with relay:
        answer = tessera("north", "host", "--continue", "--check", "train.steps=20")
    assert "Version 1 is still being trained" in answer
