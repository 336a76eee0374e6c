"""What a member deletes from its folder. The checkpoints are those of a release's sealed run, under further ids."""

from __future__ import annotations

import errno
import os
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from actors.keeping.listing import Blob, changed_paths
from actors.participant.storage import kept_folder
from actors.participant.storage.kept_folder import KeptFolder, Spared
from checkpoint.format.manifest import parse_manifest
from checkpoint.format.names import CheckpointId
from checkpoint.kept import mark_kept
from checkpoint.retention import RetentionPolicy
from checkpoint.storage.store import TEMPORARY_PREFIX
from tests.releases.conftest import FOLDER

SOURCE = FOLDER / "b4e46d0" / "lora" / "store" / CheckpointId(0, 3).folder
FIRST, SECOND, THIRD = CheckpointId(0, 1), CheckpointId(0, 2), CheckpointId(0, 3)
LATER = CheckpointId(1, 1)


def kept(path, *ids, losses=None):
    manifest = parse_manifest((SOURCE / "manifest.json").read_bytes())
    for id in ids:
        shutil.copytree(SOURCE, path / id.folder)
        protocol = {"loss": (losses or {}).get(id, 1.0)}
        (path / id.manifest).write_bytes(replace(manifest, id=id, protocol=protocol).to_bytes())
    folder = KeptFolder(str(path), 0)
    mark_kept(folder.store)
    folder.scan({})
    return folder


def with_data(folder):
    return sorted({CheckpointId.parse(path.parts[-3]) for path in folder.path.rglob("*.distcp")})


@pytest.fixture(params=["tidy", "drop_data"])
def make_room(request):
    if request.param == "tidy":
        return lambda folder, spared: folder.tidy(RetentionPolicy(keep_last=1), spared)
    return KeptFolder.drop_data


@pytest.mark.parametrize(
    ("spared", "left"),
    [
        (Spared(None, ()), [FIRST, SECOND, THIRD, LATER]),
        (Spared(SECOND, ()), [SECOND, THIRD, LATER]),
        (Spared(LATER, ()), [LATER]),
        (Spared(LATER, {SECOND}), [SECOND, LATER]),
        (Spared(LATER, (), first_timeline=1), [FIRST, SECOND, THIRD, LATER]),
        (Spared(LATER, (), first_timeline=1, resumed=SECOND), [THIRD, LATER]),
    ],
    ids=["none is whole", "an old one is whole", "the newest is whole", "live", "another training", "resumed"],
)
def test_only_what_a_whole_checkpoint_of_the_same_lineage_replaces_is_deleted(tmp_path, make_room, spared, left):
    folder = kept(tmp_path, FIRST, SECOND, THIRD, LATER)
    make_room(folder, spared)
    assert with_data(folder) == left


def test_a_diverged_checkpoint_does_not_replace_the_last_good_one(tmp_path, make_room):
    folder = kept(tmp_path, FIRST, SECOND, THIRD, losses={THIRD: 50.0})
    make_room(folder, Spared(THIRD, ()))
    assert with_data(folder) == [SECOND, THIRD]


@pytest.mark.parametrize(
    ("whole", "completed", "stays"),
    [(FIRST, {FIRST}, False), (None, (), False), (None, {FIRST}, True), (FIRST, {FIRST, SECOND}, True)],
)
def test_data_without_a_manifest_goes_only_if_it_cannot_be_needed(tmp_path, whole, completed, stays):
    folder = kept(tmp_path, FIRST, SECOND, THIRD)
    folder.store.delete([SECOND.manifest, THIRD.manifest])
    folder.drop_attempts(Spared(whole, {THIRD}), completed)
    assert with_data(folder) == ([FIRST, SECOND, THIRD] if stays else [FIRST, THIRD])


def test_a_run_that_trains_on_without_a_whole_checkpoint_gives_up_only_the_attempts_since_its_last_one(tmp_path):
    folder = kept(tmp_path, FIRST, SECOND, THIRD, LATER)
    folder.store.delete([FIRST.manifest, THIRD.manifest, LATER.manifest])
    folder.drop_attempts(Spared(None, {LATER}), {SECOND}, goes_on=True)
    assert with_data(folder) == [FIRST, SECOND, LATER]


@pytest.mark.parametrize("is_named", [False, True])
def test_a_wrong_hash_in_an_index_costs_no_good_data(tmp_path, is_named):
    before = kept(tmp_path, THIRD)
    index = next(tmp_path.rglob("*.index.json"))
    text = index.read_text()
    digit = text.index('"', text.index('"blocks"') + len('"blocks"')) + 1
    index.write_text(text[:digit] + ("1" if text[digit] == "0" else "0") + text[digit + 1 :])
    folder = KeptFolder(str(tmp_path), 0)
    folder.scan({THIRD: before.manifests[THIRD].digest} if is_named else {})
    assert all((tmp_path / path).exists() for path in before.files if path.endswith(".distcp"))
    assert index.exists() != is_named


def test_a_file_with_a_bad_sector_is_given_up_and_the_others_are_listed(tmp_path, monkeypatch):
    folder = kept(tmp_path, THIRD)
    listed = set(folder.files)
    bad = max(path for path in listed if path.endswith(".distcp"))
    read = Path.read_bytes

    def read_bytes(path):
        if path == tmp_path / bad:
            raise OSError(errno.EIO, "Input/output error")
        return read(path)

    monkeypatch.setattr(Path, "read_bytes", read_bytes)
    folder.doubt(listed)
    folder.scan({})
    assert (folder.damaged, set(folder.files)) == ([bad], listed - {bad})


def test_listings_and_room_follow_files_that_come_go_and_change(tmp_path):
    folder = KeptFolder(str(tmp_path), 100)
    seen = [folder.listing]
    for contents in ({"a": 1, "b": 2}, {"a": 1, "c": 4}, {"a": 8, "c": 4}, {"a": 8, "c": 4}, {}):
        folder.drop(folder.files.keys() & {"records/a"})
        for path in tmp_path.glob("records/*"):
            if path.name not in contents:
                path.unlink()
        for name, size in contents.items():
            folder.add(f"records/{name}", bytes(size), within_quota=True)
        folder.scan({})
        listing = folder.listing
        assert listing == {f"records/{name}": Blob.of(bytes(size)) for name, size in contents.items()}
        assert folder.room() == 100 - sum(contents.values())
        for earlier in seen:
            differing = {path for path in listing | earlier if listing.get(path) != earlier.get(path)}
            assert changed_paths(listing, earlier) == differing
        seen.append(listing)


def listed_data(folder):
    return [path for path in folder.files if path.endswith(".distcp")]


def test_a_new_process_reads_no_old_data_during_a_restore_and_then_what_it_needs_first(tmp_path, monkeypatch):
    everything = listed_data(kept(tmp_path, FIRST, SECOND, THIRD))
    new = max(everything)
    content = (tmp_path / new).read_bytes()
    (tmp_path / new).unlink()
    folder = KeptFolder(str(tmp_path), 0)
    folder.scan({}, is_disk_busy=True)
    assert len(folder.manifests) == 3 and not listed_data(folder)
    assert folder.unread == set(everything) - {new}
    folder.add(new, content, within_quota=False)
    folder.scan({}, is_disk_busy=True)
    assert listed_data(folder) == [new]
    monkeypatch.setattr(kept_folder, "SCAN_BYTES", 1)
    for _ in everything:
        folder.scan({}, [(FIRST, 0)])
    assert listed_data(folder)[1].startswith(FIRST.stage(0))
    assert set(listed_data(folder)) == set(everything) and not folder.unread


def test_what_a_killed_writer_has_left_is_deleted_but_not_a_file_that_is_being_written(tmp_path):
    folder = kept(tmp_path, THIRD)
    left = tmp_path / THIRD.stage(0) / f"{TEMPORARY_PREFIX}1-p0000-a-00000.distcp"
    busy = left.with_name(f"{TEMPORARY_PREFIX}2-p0000-a-00000.distcp")
    left.touch()
    busy.touch()
    os.utime(left, (0, 0))
    folder.scan({})
    assert busy.exists() and not left.exists()
