"""Stores on SeaweedFS, with the policy and the recipes of docs/howto/bucket.md."""

from __future__ import annotations

import contextlib
import datetime
import io
import json
import os
import time
from dataclasses import replace

import pytest

from actors.limits.upload_meter import UploadMeter
from checkpoint.format.errors import StoreError
from checkpoint.format.names import CheckpointId
from checkpoint.storage.retry import PATIENT
from checkpoint.storage.rights import Rights, probe_rights
from checkpoint.storage.store import Store
from orchestrator.cli.main import main
from orchestrator.environment.output.console import PlainConsole
from orchestrator.open_run.admission.preflight import site_warnings, source_warning
from orchestrator.open_run.public_page.folder import PageFolder, readers_url
from orchestrator.open_run.public_page.health import page_status
from tests.checkpoint.support.seaweed import URL, guide_documents, write_key
from tests.orchestrator.open_run.public_page.open_run import OpenRun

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


def test_a_file_is_read_as_it_is_now_and_not_as_it_was_listed(seaweed, monkeypatch):
    seaweed.use(monkeypatch, "owner")
    store = Store.open(URL)
    store.put("listed/claim", b"one")
    store.put("listed/empty", b"")
    store.files("listed")
    assert store.read("listed/empty", 0, 100) == b""
    with contextlib.closing(seaweed.client()) as other:
        for name in ("claim", "empty", "new"):
            other.put_object(Bucket="bucket", Key=f"run/listed/{name}", Body=b"another")
    assert [store.read(f"listed/{name}", 0, 100) for name in ("claim", "empty", "new")] == [b"another"] * 3
    assert (store.read("listed/new", 2, 4), store.read("listed/new", 7, 9)) == (b"ot", b"")
    with pytest.raises(FileNotFoundError):
        store.read("listed/none", 0, 1)


def test_a_renewed_key_is_used_by_open_stores_and_by_new_ones(seaweed, monkeypatch, tmp_path):
    seaweed.use_file(monkeypatch, tmp_path / "credentials", "withdrawn")
    store = Store.open(URL)
    page = PageFolder(f"{URL}/page")
    with pytest.raises(StoreError, match="writing renewed failed: "):
        store.put("renewed", b"x")
    write_key(tmp_path / "credentials", "owner")
    page.write("run.json", b"{}")
    store.put("renewed", b"x")
    assert Store.open(URL).fetch("renewed") == b"x"


@pytest.mark.parametrize("operation", [lambda store: store.create("late-key", b"x"), lambda store: store.info("ready")])
def test_a_checkpoint_waits_for_the_new_key(seaweed, monkeypatch, tmp_path, operation):
    seaweed.use_file(monkeypatch, tmp_path / "credentials", "withdrawn")
    waits = []

    def sleep(seconds):
        waits.append(seconds)
        if sum(waits) > 60:
            write_key(tmp_path / "credentials", "owner")

    operation(Store.open(URL, replace(PATIENT, sleep=sleep)))
    assert sum(waits) > 60


def test_a_checkpoint_waits_for_a_bucket_that_is_away_but_not_for_a_right_that_it_lacks(seaweed, monkeypatch):
    seaweed.use(monkeypatch, "reader")
    waits = []
    with pytest.raises(StoreError):
        Store.open(URL, replace(PATIENT, sleep=waits.append)).create("refused", b"x")
    assert not waits
    seaweed.use(monkeypatch, "owner")
    store = Store.open(URL, replace(PATIENT, sleep=waits.append))
    pipe_file = store._fs.pipe_file

    def away(*arguments, **options):
        if sum(waits) < 200:
            raise ConnectionRefusedError
        pipe_file(*arguments, **options)

    monkeypatch.setattr(store._fs, "pipe_file", away)
    store.create("patient", b"x")
    assert store.fetch("patient") == b"x"


def test_a_public_page_and_public_data_need_no_key_and_private_ones_are_named(seaweed, monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    seaweed.use(monkeypatch, "owner")
    with contextlib.closing(OpenRun(tmp_path)) as run:
        run.train(2)
        for bucket in ("public", "bucket"):
            run.writer(PageFolder(f"s3://{bucket}/site")).publish(replace(run.now, updated=time.time() + 3600))
            Store.open(f"s3://{bucket}/web").put("tessera-shards.json", b"{}")
    console = PlainConsole(file=io.StringIO())
    assert page_status("s3://bucket/site", console, False) == 0, "the lab reads its private page with its key"
    assert "without credentials" in source_warning("s3://bucket/web")
    assert "cannot reach 127.0.0.1" in source_warning("s3://public/web")
    assert site_warnings(readers_url("s3://public/site", ""), is_written=True) == []
    assert "cannot read the page" in site_warnings(readers_url("s3://bucket/site", ""), is_written=True)[0]

    seaweed.use(monkeypatch, "of-another-service")
    assert page_status("s3://public/site", console, False) == 0
    assert page_status("s3://bucket/site", console, False) == 2
    assert main(["verify", "s3://public/site", "--all", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["rows_verified"] == 3
