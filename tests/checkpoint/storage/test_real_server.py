"""Stores on SeaweedFS, with the policy and the recipes of docs/howto/bucket.md."""

from __future__ import annotations

import contextlib
import datetime
import os

import pytest

from actors.limits.upload_meter import UploadMeter
from checkpoint.format.errors import StoreError
from checkpoint.format.names import CheckpointId
from checkpoint.storage.rights import Rights, probe_rights
from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from tests.checkpoint.support.seaweed import URL, guide_documents

pytestmark = [pytest.mark.slow, pytest.mark.connected]


def succeeds(operation, *arguments):
    with contextlib.suppress(StoreError):
        return operation(*arguments) or True
    return False


@pytest.mark.parametrize(
    ("key", "expected"),
    [
        ("guest", Rights(overwrites=True, deletes=False)),
        ("deleter", Rights(overwrites=True, deletes=True)),
        ("amazon", False),
        ("claims-only", False),
        ("reader", False),
    ],
)
def test_the_verdict_of_the_probe_is_what_then_happens(seaweed, monkeypatch, capsys, key, expected):
    folder = f"{CheckpointId(0, 10).folder}/{key}"
    seaweed.use(monkeypatch, "owner")
    owner = Store.open(URL)
    for name in "abc":
        owner.create(f"{folder}/{name}", b"the owner's")
    seaweed.use(monkeypatch, key)
    store = Store.open(URL)
    assert succeeds(probe_rights, store, key) == expected
    assert main(["checkpoints", URL, "--rights"]) == (0 if expected else 1)
    assert (expected.risk if expected else "cannot save") in capsys.readouterr().out

    assert succeeds(store.create, f"{folder}/new", b"a part") == owner.exists(f"{folder}/new") == bool(expected)
    store.create(f"{folder}/a", b"changed")
    assert owner.fetch(f"{folder}/a") == b"the owner's"
    succeeds(store.put, f"{folder}/a", b"changed")
    assert (owner.fetch(f"{folder}/a") == b"changed") == (expected and expected.overwrites)
    assert succeeds(store.delete_folder, folder) == (not owner.files(folder)) == (expected and expected.deletes)


def test_an_upload_leaves_in_counted_pieces(seaweed, monkeypatch, tmp_path):
    seaweed.use(monkeypatch, "guest")
    meter, data, pieces = UploadMeter(tmp_path / "count", 1e6), os.urandom(300_000), []
    spend = meter.spend
    monkeypatch.setattr(meter, "spend", lambda nbytes: pieces.append(nbytes) or spend(nbytes))
    Store.open(URL, meter=meter).create("paced", data)
    Store.open(URL, meter=meter).create("empty", b"")
    Store.open(URL).create("free", data)
    assert pieces == [20_000] * 15 and meter.total() == len(data)
    assert Store.open(URL).fetch("paced") == data


def test_a_wrong_clock_is_named(seaweed, monkeypatch):
    seaweed.use(monkeypatch, "guest")
    late = datetime.datetime.now(datetime.UTC) - datetime.timedelta(minutes=20)
    monkeypatch.setattr("botocore.auth.get_current_datetime", lambda: late)
    with pytest.raises(StoreError, match=r"writing late failed.*time"):
        Store.open(URL).create("late", b"x")


def test_only_the_owner_removes_versions_and_so_restores_an_overwritten_file(seaweed, monkeypatch):
    seaweed.use(monkeypatch, "guest")
    store, place = Store.open(URL), {"Bucket": "bucket", "Key": "run/versioned"}
    with contextlib.closing(seaweed.client()) as owner, contextlib.closing(seaweed.client("guest")) as guest:
        owner.put_bucket_versioning(Bucket="bucket", VersioningConfiguration={"Status": "Enabled"})
        owner.put_bucket_lifecycle_configuration(Bucket="bucket", LifecycleConfiguration=guide_documents()[1])
        assert probe_rights(store, "guest") == Rights(overwrites=True, deletes=False)
        store.create("versioned", b"good")
        store.put("versioned", b"bad")
        newest, first = owner.list_object_versions(Bucket="bucket", Prefix=place["Key"])["Versions"]
        with pytest.raises(guest.exceptions.ClientError, match="AccessDenied"):
            guest.delete_object(**place, VersionId=first["VersionId"])
        assert store.fetch("versioned") == b"bad"
        owner.delete_object(**place, VersionId=newest["VersionId"])
        assert store.fetch("versioned") == b"good"
