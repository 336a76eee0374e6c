"""Files that one member offers to others."""

from __future__ import annotations

import json
import shutil

import pytest
from blake3 import blake3

from checkpoint.storage import bundles
from checkpoint.storage.bundles import TEXTS, Bundle, keep_only
from checkpoint.storage.store import Store

FILES = {"a.txt": b"0123456789", "twice": b"abcdabcd", "empty": b""}


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(bundles, "PIECE_BYTES", 512)
    return Store.open(str(tmp_path / "store"))


def test_a_bundle_unpacks_only_once_every_piece_is_there_and_right(store, tmp_path):
    files = FILES | {"long": bytes(range(256)) * 2 + b"end"}
    bundle = Bundle.offer(store, files)
    piece = tmp_path / "store" / TEXTS / bundle.digest / blake3(b"end").hexdigest()
    shutil.move(piece, tmp_path / "saved")
    assert 0.9 < bundle.arrived(store) < 1 and not bundle.unpack(store, tmp_path / "out")
    piece.write_bytes(b"odd")
    assert not bundle.unpack(store, tmp_path / "out") and not piece.exists() and not (tmp_path / "out").exists()

    shutil.move(tmp_path / "saved", piece)
    assert bundle.unpack(store, tmp_path / "out")
    assert {path.name: path.read_bytes() for path in (tmp_path / "out").iterdir()} == files


@pytest.mark.parametrize(
    "index", [{"../escape": []}, {"/tmp/escape": []}, {"a": ["../../x"]}, {"a": ["0" * 64] * 3}, []]
)
def test_a_members_list_of_files_cannot_leave_the_folder_or_exceed_its_size(store, tmp_path, index):
    listed = json.dumps(index).encode()
    bundle = Bundle(blake3(listed).hexdigest(), 1)
    store.create(f"{TEXTS}/{bundle.digest}/{bundle.digest}", listed)
    assert not bundle.unpack(store, tmp_path / "out" / "in") and not (tmp_path / "out").exists()
    with pytest.raises(ValueError, match="no bundle"):
        Bundle("../x", 1)


def test_only_bundles_that_were_wished_for_are_deleted(store):
    old, kept, offered = (Bundle.offer(store, {name: content}) for name, content in FILES.items())
    keep_only(store, [old, kept])
    keep_only(store, [kept])
    assert [one.arrived(store) for one in (old, kept, offered)] == [0, 1, 1]
