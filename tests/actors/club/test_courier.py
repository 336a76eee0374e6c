"""Couriers copy a club's files by calls that fit a frame."""

from __future__ import annotations

import random

import msgpack
import pytest

from actors.club.courier import MAIL, PostOffice, visit
from actors.keeping.choice import Disk, past_mail
from actors.keeping.listing import Blob
from actors.transport.gossip.gossip_connection import MAX_FRAME
from checkpoint import mailbox
from checkpoint.format.names import CheckpointId
from checkpoint.storage.bundles import Bundle
from checkpoint.storage.store import Store

DATA = "t0000-c0000000006/stage-0000/p0000-Ada-00000.distcp"


class Member:
    def __init__(self, folder):
        self.folder = folder / "kept"
        self.store = Store.open(str(self.folder))
        self.store.create("kept-by-members", b"")

    def visits(self, other, pinned=(), removed=(), passed_on=()):
        """Return the bytes of the calls and their answers."""
        sizes = []

        def send(request):
            answer = PostOffice(other.folder, removed).answer("me", request, passed_on)
            sizes.extend([len(request), len(answer)])
            return answer

        visit(PostOffice(self.folder), "there", send, pinned)
        assert max(sizes) <= MAX_FRAME
        return sum(sizes)


@pytest.fixture
def ada(tmp_path):
    return Member(tmp_path / "Ada")


@pytest.fixture
def olga(tmp_path):
    return Member(tmp_path / "Olga")


def test_files_larger_than_a_frame_go_both_ways_and_equal_stores_cost_little(ada, olga):
    files = {f"log/e0000000009-word-{name}": random.Random(name).randbytes(3 * MAX_FRAME) for name in "ab"}
    for member, (path, data) in zip((ada, olga), files.items(), strict=True):
        member.store.create(path, data)
    ada.visits(olga, None)
    assert all(member.store.fetch(path) == data for member in (ada, olga) for path, data in files.items())
    assert ada.visits(olga, None) < 1000


def test_nobody_takes_mail_that_her_log_has_gone_past_or_a_path_that_no_store_has(ada, olga):
    olga.store.create(f"{mailbox.REACHED}5", b"1")
    for path in ("log/e0000000004-vote-a", "log/e0000000005-vote-a", "tokenizer.json"):
        ada.store.create(path, b"x")
    ada.visits(olga)
    pieces = [{"path": path, "size": 1, "start": 0, "data": b"x"} for path in ("../notice.json", mailbox.REACHED + "9")]
    PostOffice(olga.folder).answer("me", MAIL + msgpack.packb({"pieces": pieces}))
    names = {path.name for path in olga.folder.parent.rglob("*") if path.is_file()}
    assert names == {"kept-by-members", "entry-5", "e0000000005-vote-a"}
    assert PostOffice(olga.folder).answer("me", MAIL + b"\xc1") == b""


def test_weights_and_texts_go_only_to_a_member_who_needs_them_also_through_the_lobby(ada, olga, tmp_path):
    bo = Member(tmp_path / "Bo")
    bo.store.create(DATA, b"sealed")
    text = Bundle.offer(bo.store, {"data.txt": b"a rake"})
    bo.visits(olga, [CheckpointId(0, 6)])
    assert not olga.store.exists(DATA) and not text.arrived(olga.store)

    ada.store.create("wishes/t0000-c0000000006", b"")
    for member in (ada, olga):
        text.wish(member.store)
    bo.visits(olga, passed_on=["t0000-c0000000006"])
    ada.visits(olga, removed=["me"])
    assert not ada.store.exists(DATA) and not text.arrived(ada.store)
    ada.visits(olga)
    assert ada.store.fetch(DATA) == b"sealed" and text.arrived(ada.store) == 1


def test_a_participants_request_and_its_answers_stay_only_while_it_waits():
    code = "ab" * 10
    paths = [f"trust/requests/ask-{code}-1", f"trust/answers/{code}/ask-{code}-2"]
    own = Disk("Bo", dict.fromkeys([*paths, "trust/requests/of-an-export"], Blob(b"", 1)))
    asker = Disk("Ada", {mailbox.ASKING + code: Blob(b"", 1)})
    assert past_mail(own, [own, asker]) == [] and past_mail(own, [own]) == paths
