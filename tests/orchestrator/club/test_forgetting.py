"""A club whose checkpoints are in a bucket forgets a version."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from actors.participant.storage.state_dir import KEPT
from checkpoint.format.errors import StoreError
from checkpoint.format.names import CheckpointId
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from orchestrator.club.duties import Duties
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.formats.versions import VersionState
from tests.orchestrator.club.homes import Homes
from tests.releases.clubs import PEOPLE, TWO_VERSIONS, site_folder, unpack_club

pytestmark = pytest.mark.slow


class BucketClub:
    """A released club with two versions, whose files are moved to a bucket, and whose first version is forgotten."""

    def __init__(self, folder, monkeypatch):
        self.homes = Homes(unpack_club(TWO_VERSIONS, folder), monkeypatch)
        url = f"memory://{folder.name}"
        self.bucket = Store.open(url)
        for name in PEOPLE:
            disk = site_folder(self.homes.folders[name]) / KEPT
            for path in filter(Path.is_file, disk.rglob("*")):
                self.bucket.put(str(path.relative_to(disk)), path.read_bytes())
        notice = ClubFolder.find("club").notice
        first, second = notice.versions
        self.folders = (first.checkpoint, second.checkpoint)
        settings = notice.settings | {"checkpoint.keepers": 0, "checkpoint.url": url, "serve.versions": []}
        notice = replace(notice, settings=settings, versions=(replace(first, state=VersionState.FORGOTTEN), second))
        stored = ClubFolder.at
        monkeypatch.setattr(ClubFolder, "at", lambda folder: replace(stored(folder), notice=notice))

    def look(self, name):
        said = []
        Duties(site_folder(self.homes.at(name)), said.append).look()
        return " ".join(said)

    def has_weights(self, folder):
        return any(path.endswith(".distcp") for path in self.bucket.files(folder))


@pytest.fixture
def club(tmp_path, monkeypatch):
    return BucketClub(tmp_path, monkeypatch)


def test_only_the_host_deletes_the_weights_and_the_manifest_stays(club):
    forgotten, answering = club.folders
    club.look("Ada")
    assert club.has_weights(forgotten)
    club.look("Olga")
    assert not club.has_weights(forgotten) and club.has_weights(answering)
    assert load_manifest(club.bucket, CheckpointId.parse(forgotten)).run == "club"


@pytest.mark.parametrize("other", ["run", "club of the same name", "unfinished"])
def test_the_checkpoints_of_others_in_the_bucket_stay(club, other):
    manifest = load_manifest(club.bucket, CheckpointId.parse(club.folders[0]))
    manifest = replace(manifest, id=replace(manifest.id, commit=999))
    club.bucket.put(f"{manifest.id.folder}/stage-0000/part.distcp", b"weights")
    if other == "run":
        seal = replace(manifest.seal, run="another")
        club.bucket.put(manifest.id.manifest, replace(manifest, run="another", seal=seal).to_bytes())
    elif other != "unfinished":
        seal = replace(manifest.seal, owner=manifest.seal.trustees[-1])
        club.bucket.put(manifest.id.manifest, replace(manifest, seal=seal).to_bytes())
    club.look("Olga")
    assert club.has_weights(manifest.id.folder) and not club.has_weights(club.folders[0])


def test_a_host_that_may_not_delete_hears_of_it_and_tries_again_at_her_next_start(club, monkeypatch):
    delete = Store.delete

    def refuse_weights(store, paths):
        paths = list(paths)
        if any(path.endswith(".distcp") for path in paths):
            raise StoreError("access denied")
        delete(store, paths)

    with monkeypatch.context() as patch:
        patch.setattr(Store, "delete", refuse_weights)
        assert "forgotten version are still in the club's store: access denied" in club.look("Olga")
    club.look("Olga")
    assert not club.has_weights(club.folders[0])
