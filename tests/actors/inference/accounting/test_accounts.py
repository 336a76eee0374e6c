"""Records, API keys and the tokenizer reach those who need them, also when messages are lost."""

from __future__ import annotations

from dataclasses import replace

from actors.inference.accounting import accounts
from actors.inference.accounting.accounts import OTHER_KEYS, RESEND_S, Accounts, OwnTallies
from actors.inference.accounting.key_list import KeyList
from actors.inference.accounting.messages import KeysSigned, TallySigned
from actors.inference.accounting.vocabulary_transfer import ANSWER_S
from actors.inference.serving.requests import Ending, RouteEnded
from actors.steps.shared.events import PeerUp, Received, Tick

FOUNDERS, GUESTS = ("f1", "f2"), ("g1", "g2", "g3")
ENDED = RouteEnded("g3", 1, "alice", 0, ("g1", "g2"), -1, 10, 0, 5, Ending.FINISHED)


class Crypto:
    def __init__(self, me):
        self.sign = lambda body: me.encode() + body

    def verify(self, peer_id, body, signature):
        return signature == peer_id.encode() + body

    def owner_signed(self, body, signature):
        return self.verify("owner", body, signature)


class Mesh:
    def __init__(self):
        self.now, self.lost, self.sent = 0.0, lambda send: False, []
        names = FOUNDERS + GUESTS
        self.members = set(names)
        self.of = {me: Accounts("run", "hash", me, "p", Crypto(me), self.members.__contains__) for me in names}
        for me in names:
            for peer in set(names) - {me}:
                self.handle(me, PeerUp(peer, ticket=peer * (peer in GUESTS)))

    def handle(self, me, event):
        self.deliver(me, self.of[me].handle(self.now, event))

    def deliver(self, me, sends):
        for send in sends:
            self.sent.append(send)
            if not self.lost(send):
                self.handle(send.to, Received(me, send.message))

    def tick(self, seconds=1.0):
        self.now += seconds
        for me in self.of:
            self.handle(me, Tick())

    def serve(self):
        for me, stage in (("g3", -1), ("g1", 0), ("g2", 1)):
            self.handle(me, replace(ENDED, stage=stage))

    def seen(self, me):
        found = self.of[me].news().tallies
        return {(tally.signer, row.peer_id): row.tokens for tally in found for row in tally.rows}


def signed(number, *names, by="owner"):
    keys = KeyList(number, tuple((name, name) for name in names))
    return replace(keys, signature=Crypto(by).sign(keys.text("run")))


def test_the_founders_and_the_gateway_get_the_newest_totals_although_messages_are_lost():
    mesh = Mesh()
    mesh.serve()
    mesh.tick()
    old = next(send.message for send in mesh.sent if isinstance(send.message, TallySigned))
    mesh.serve()
    mesh.lost = lambda send: True
    mesh.tick()
    mesh.lost = lambda send: False
    mesh.tick(RESEND_S)
    mesh.handle("f1", Received("g1", old))
    forged = replace(old.tally, number=99)
    mesh.handle("f1", Received("g1", TallySigned(forged)))
    for me in (*FOUNDERS, "g3"):
        assert mesh.seen(me) == dict.fromkeys([("g1", "g2"), ("g2", "g1"), ("g3", "g1"), ("g3", "g2")], 30)
    mesh.sent.clear()
    mesh.tick(10 * RESEND_S)
    assert not mesh.sent and not mesh.of["f1"].news(mesh.of["f1"].news().cursor).tallies


def test_a_record_is_kept_once_its_signer_is_a_member():
    mesh = Mesh()
    mesh.members.remove("g3")
    mesh.serve()
    mesh.tick()
    assert ("g3", "g1") not in mesh.seen("f1") | mesh.seen("g3")
    mesh.members.add("g3")
    mesh.tick()
    assert mesh.seen("f1")["g3", "g1"] == 15


def test_totals_grow_with_keys_up_to_a_limit_and_lose_no_token(monkeypatch):
    monkeypatch.setattr(accounts, "NAMED_ROWS", 600)
    own = OwnTallies("g1", "p", lambda tally: b"")
    for number in range(2000):
        assert own.count(replace(ENDED, stage=0, account=f"key {number % 1000}"))
    pages = own.news()
    rows = [row for page in pages for row in page.rows]
    assert (len(rows), sum(row.tokens for row in rows), rows[-1].key) == (601, 2000 * 15, OTHER_KEYS)
    assert all(page.is_plausible for page in pages)


def test_a_revocation_reaches_a_guests_gateway_at_once_and_cannot_be_undone():
    mesh, both, one = Mesh(), signed(1, "alice", "bob"), signed(2, "bob")
    mesh.deliver("f1", mesh.of["f1"].take_keys(0.0, both))
    mesh.deliver("g3", mesh.of["g3"].want_keys(0.0))
    assert (mesh.of["g3"].keys, mesh.of["g1"].keys) == (both, KeyList())
    mesh.deliver("f1", mesh.of["f1"].take_keys(0.0, one))
    for false in (both, signed(3, "alice", by="g1"), replace(both, number=4)):
        mesh.handle("g3", Received("g1", KeysSigned(false)))
    assert mesh.of["g3"].keys == one


def test_a_guest_gets_the_tokenizer_from_a_founder_that_answers():
    mesh, packed = Mesh(), bytes(range(256)) * 1000
    mesh.of["f2"].vocabulary.packed, mesh.of["g2"].vocabulary.packed = packed, b"of a guest"
    mesh.of["g1"].vocabulary.is_wanted, mesh.lost = True, lambda send: send.to == "f1"
    mesh.tick()
    mesh.tick(ANSWER_S)
    assert mesh.of["g1"].vocabulary.packed == packed
