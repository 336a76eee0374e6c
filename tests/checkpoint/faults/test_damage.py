"""A flipped bit is detected in any file, also when only ranges are read, and manipulated files are refused."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest

from checkpoint.catalog import CheckpointState, inspect, newest_good
from checkpoint.format.errors import CheckpointError, DamagedError, NoCheckpointError
from checkpoint.format.hashing import digest
from checkpoint.format.manifest import MAX_MANIFEST_BYTES, parse_manifest
from checkpoint.format.names import DCP_METADATA, CheckpointId
from checkpoint.format.part_index import parse_index
from checkpoint.format.strict_json import MalformedError, encode
from checkpoint.load import load_index, load_manifest
from checkpoint.reader import open_checkpoint
from checkpoint.storage.store import Store
from tests.checkpoint.support.json_changes import set_field, with_valid_hash
from tests.checkpoint.support.small_checkpoint import STAGES, assert_restores, inventory, save

OLD, NEW = CheckpointId(0, 1), CheckpointId(0, 2)


@pytest.fixture
def store(tmp_path: Path) -> Store:
    """Two good checkpoints."""
    store = Store.open(str(tmp_path))
    save(store, OLD)
    save(store, NEW)
    return store


def files(folder: Path, id: CheckpointId) -> list[Path]:
    """Return the manifest and all files whose hashes it covers."""
    manifest = load_manifest(Store.open(str(folder)), id)
    stems = {f"p{part.part:04d}-{part.writer}" for stage in manifest.stages for part in stage.parts}
    found = [path for path in (folder / id.folder).rglob("*") if path.is_file()]
    return [path for path in found if path.name[0] != "p" or any(path.name.startswith(stem) for stem in stems)]


@pytest.mark.slow
def test_a_flipped_bit_in_any_file_is_detected_and_the_previous_checkpoint_is_used(
    store: Store, tmp_path: Path
) -> None:
    rng = random.Random(0)
    for path in files(tmp_path, NEW):
        good = path.read_bytes()
        for at in sorted({0, len(good) - 1, *(rng.randrange(len(good)) for _ in range(6))}):
            bad = bytearray(good)
            bad[at] ^= 1 << rng.randrange(8)
            path.write_bytes(bad)
            found = inspect(store, NEW, deep=True)
            assert found.state is CheckpointState.DAMAGED, f"bit of byte {at} of {path.name}"
            assert path.relative_to(tmp_path).as_posix() in found.problems[0]
            manifest, passed = newest_good(store, deep=True)
            assert manifest.id == OLD
            assert passed == [found]
        path.write_bytes(good)
    assert inspect(store, NEW, deep=True).state is CheckpointState.GOOD


def test_a_reader_detects_damage_in_the_blocks_that_it_reads(store: Store, tmp_path: Path) -> None:
    manifest = load_manifest(store, NEW)
    for stage in manifest.stages:
        folder = tmp_path / NEW.stage(stage.stage)
        for receipt in stage.parts:
            index = load_index(store, NEW, stage.stage, receipt)
            places = [(index.file_name(entry.file), entry.payload) for entry in index.entries]
            for name, at in [(receipt.index_file, 100), *places]:
                good = (folder / name).read_bytes()
                flipped = bytearray(good)
                flipped[at] ^= 4
                for bad in (flipped, good[:at]):
                    (folder / name).write_bytes(bad)
                    with pytest.raises(DamagedError) as error:
                        assert_restores(store, manifest)
                    assert error.value.file == f"{NEW.stage(stage.stage)}/{name}"
                (folder / name).unlink()
                with pytest.raises(DamagedError, match="is missing"):
                    assert_restores(store, manifest)
                (folder / name).write_bytes(good)
    assert_restores(store, manifest)
    (tmp_path / NEW.stage(0) / DCP_METADATA).write_bytes(b"cos\nsystem\n")  # it is never unpickled
    assert_restores(store, manifest)


def test_missing_and_truncated_files_are_detected_without_reading_them(store: Store, tmp_path: Path) -> None:
    for path in files(tmp_path, NEW):
        good = path.read_bytes()
        path.write_bytes(good[:-1])
        assert inspect(store, NEW).state is CheckpointState.DAMAGED
        path.unlink()
        assert inspect(store, NEW).state is (
            CheckpointState.UNFINISHED if path.name == "manifest.json" else CheckpointState.DAMAGED
        )
        path.write_bytes(good)
    for path in tmp_path.rglob("manifest.json"):
        path.write_bytes(b"{}")
    with pytest.raises(NoCheckpointError, match=r"none of 2 checkpoints can be used. The newest: .*is malformed"):
        newest_good(store)


PART = ["stages", 0, "parts", 0]
HOSTILE = [
    (set_field(*PART, "writer", to="../../../etc/x"), "not a valid name"),
    (set_field(*PART, "writer", to="a/b"), "not a valid name"),
    (set_field(*PART, "writer", to=""), "not a valid name"),
    (set_field(*PART, "index", "size", to=1 << 60), "not an integer from"),
    (set_field(*PART, "index", "size", to=-1), "not an integer from"),
    (set_field(*PART, "index", "size", to=3.0), "not an integer from"),
    (set_field(*PART, "index", "size", to=True), "not an integer from"),
    (set_field(*PART, "index", "digest", to="0" * 63 + "G"), "not a hash"),
    (set_field(*PART, "files", to=10**9), "not an integer from"),
    (set_field(*PART, "part", to=7), "part"),
    (set_field(*PART, "surprise", to=1), "unknown field"),
    (set_field("stages", 1, "stage", to=0), "stages are not"),
    (set_field("stages", to=[]), "stages are not"),
    (set_field("stages", to={"0": 1}), "not a list"),
    (set_field("stages", 0, "parts", to=[]), "parts are not"),
    (set_field("commit", to=10**30), "not an integer from"),
    (set_field("commit", to="2"), "not an integer from"),
    (set_field("format", to="other"), "not the manifest"),
    (set_field("config", to=5), "not a string"),
    (set_field("protocol", to=[]), "not an object"),
    (set_field("run", to="x" * 300), "not a string of at most"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("spoil", "says"), HOSTILE)
def test_manipulated_manifests_are_refused_in_one_sentence(spoil: Any, says: str, store: Store, tmp_path: Path) -> None:
    path = tmp_path / NEW.manifest
    body = json.loads(path.read_bytes())
    spoil(body)
    path.write_bytes(with_valid_hash(body))
    with pytest.raises(DamagedError, match=says) as error:
        load_manifest(store, NEW)
    assert "\n" not in str(error.value)
    assert newest_good(store)[0].id == OLD


@pytest.mark.slow
@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"null",
        b"[" * 100_000,
        b'{"a":' * 100_000,
        b'{"a":1,"a":1}',
        b'{"a": 1}',
        b'{"a":NaN}',
        b'{"a":1e999}',
        b'{"a":' + b"9" * 10_000 + b"}",
        b"\xff\xfe{}",
        b'{"a":"\\ud800"}',
        b"x" * (MAX_MANIFEST_BYTES + 1),
    ],
    ids=lambda data: repr(data[:12]),
)
def test_invalid_manifests_raise_a_damaged_error(data: bytes) -> None:
    for parse in (parse_manifest, parse_index):
        with pytest.raises(MalformedError):
            parse(data)


def test_random_changes_of_an_index_are_refused(store: Store, tmp_path: Path) -> None:
    manifest = load_manifest(store, NEW)
    path = tmp_path / NEW.stage(0) / manifest.stages[0].parts[0].index_file
    good, rng = json.loads(path.read_bytes()), random.Random(1)
    values: list[Any] = [-1, 1 << 62, "../x", None, [], {}, 0.5, True, "", [1] * 9, [[0]]]

    def spots(value: Any) -> list[tuple[Any, Any]]:
        items = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
        return [spot for key, inner in items for spot in [(value, key), *spots(inner)]]

    for _ in range(300):
        body = json.loads(json.dumps(good))
        place, key = rng.choice(spots(body))
        place[key] = rng.choice(values)
        try:
            parse_index(encode(body))
        except MalformedError:
            continue
        except Exception as error:  # any of these errors is fine
            pytest.fail(f"{key} = {place[key]!r}: {error!r}")


def test_a_manifest_in_the_wrong_folder_is_refused(store: Store, tmp_path: Path) -> None:
    (tmp_path / NEW.manifest).write_bytes((tmp_path / OLD.manifest).read_bytes())
    with pytest.raises(DamagedError, match="is the manifest of t0000-c0000000001"):
        load_manifest(store, NEW)


def test_unknown_files_and_folders_are_ignored(store: Store, tmp_path: Path) -> None:
    for name in ("t1-c2", "t0000-c0000000003x", "data"):
        (tmp_path / name).mkdir()
    odd = CheckpointId(0, 0)
    (tmp_path / odd.manifest).mkdir(parents=True)
    assert inspect(store, odd).state is CheckpointState.UNFINISHED
    (tmp_path / "README").write_text("mine")
    manifest, passed = newest_good(store)
    assert (manifest.id, passed) == (NEW, [])
    assert sum(len(inventory(stage)) for stage in range(STAGES)) == len(open_checkpoint(store, manifest).names())


def test_an_overlapping_index_is_refused_before_reading(store: Store, tmp_path: Path) -> None:
    path = tmp_path / NEW.manifest
    body = json.loads(path.read_bytes())
    part = body["stages"][0]["parts"][0]
    index_path = tmp_path / NEW.stage(0) / f"p0000-{part['writer']}.index.json"
    index = json.loads(index_path.read_bytes())
    index["entries"].append(index["entries"][0])
    index_path.write_bytes(encode(index))
    part["index"] = {"size": len(encode(index)), "digest": digest(encode(index))}
    path.write_bytes(with_valid_hash(body))
    with pytest.raises(CheckpointError, match="twice"):
        assert_restores(store, load_manifest(store, NEW))
