"""The gateways of an owner's driver and a guest's, with real signatures and participants in place of Ray's actors."""

from __future__ import annotations

import json
import socket
import threading
from contextlib import ExitStack, closing
from dataclasses import replace
from http.client import HTTPConnection
from types import SimpleNamespace

import pytest

from actors.inference.accounting.accounts import Accounts
from actors.inference.accounting.key_list import KeyList
from actors.inference.driver_requests import ExchangeAccounts, GetApiKeys, GetVocabulary
from actors.inference.serving.requests import Ending, RouteEnded
from actors.participant.storage.state_dir import owner_folder
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, Owner
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.inference.answering import exchange, run_gateway, run_keys
from orchestrator.inference.answering.run_gateway import RunGateway
from orchestrator.inference.gateway.keys import KeyFile
from orchestrator.ledger.serving_file import read_serving
from orchestrator.telemetry.records.genesis import Genesis
from tests.orchestrator.inference.gateway.support import Stages, until

pytestmark = pytest.mark.slow


class Participant:
    """Has the methods of a MeshActor that a gateway calls. Both drivers share it, which stands for the mesh."""

    def __init__(self, accounts):
        lock = threading.Lock()

        def exchanged(cursor, keys, vocabulary):
            accounts.take_keys(0.0, keys or KeyList())
            accounts.vocabulary.packed = vocabulary or accounts.vocabulary.packed
            return accounts.news(cursor)

        async def ask(request):
            with lock:
                match request:
                    case ExchangeAccounts(cursor, keys, vocabulary):
                        return exchanged(cursor, keys, vocabulary)
                    case GetApiKeys():
                        return accounts.keys
                    case GetVocabulary():
                        return accounts.vocabulary.packed

        self.ask = SimpleNamespace(remote=ask)


def status(gateway, key=""):
    with closing(HTTPConnection("127.0.0.1", gateway.proxy.port, timeout=60)) as connection:
        connection.request("POST", "/v1/completions", '{"prompt": "a"}', {"Authorization": f"Bearer {key}"})
        with connection.getresponse() as answer:
            return answer.status


def test_a_guest_gets_tokenizer_and_keys_and_the_owner_keeps_the_last_records(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(run_gateway, "MeshModel", lambda actors: Stages())
    monkeypatch.setattr(exchange, "INTERVAL_S", 0.02)
    monkeypatch.setattr(run_keys, "FIRST_LIST_S", 0.0)
    config = load(None, ["run_id=run", "model.vocab_size=256", "serve.while_training=true"])
    config = replace(config, data=replace(config.data, source="none"))
    guests = replace(config, mesh=replace(config.mesh, invitation_dir=str(tmp_path), joins=True))
    owner, identity = Owner.create(owner_folder("run")), Identity.load_or_create(tmp_path / "a")
    identity.install(owner.issue(identity.public_key, "a", "run"), owner.ca_pem)
    genesis, said, key = Genesis("run", (), owner.ca_pem.decode(), "", {}), [], KeyFile().create("alice")
    accounts = Accounts("run", genesis.config_hash, identity.peer_id, "p", RunCrypto(identity, "run"), lambda _: True)
    actors = [Participant(accounts)]

    def opened(config, name, listen):
        config = replace(config, serve=replace(config.serve, listen=listen))
        return stack.enter_context(closing(RunGateway(config, tmp_path / name, lambda: actors, said.append)))

    with ExitStack() as stack:
        own, guest = opened(config, "own", "auto"), opened(guests, "guest", "0.0.0.0")
        assert json.loads((tmp_path / "own" / "gateway.json").read_text())["url"] in said[0]
        assert (status(guest), status(guest, key)) == (401, 503)
        own.begin(genesis)
        guest.begin(genesis)
        until(lambda: status(guest, key) == status(own) == 200)
        KeyFile().revoke("alice")
        assert status(own, key) == 401
        until(lambda: status(guest, key) == 401)
        with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(ConfigError, match="already in use"):
            opened(config, "third", f"127.0.0.1:{taken.getsockname()[1]}")
        accounts.handle(0.0, RouteEnded(identity.peer_id, 1, "alice", 0, ("b",), -1, 3, 0, 4, Ending.FINISHED))
    [tally] = read_serving(tmp_path / "own" / "serving.jsonl").tallies.values()
    assert [(row.key, row.tokens) for row in tally.rows] == [("alice", 7)]
    assert not (tmp_path / "own" / "gateway.json").exists()
