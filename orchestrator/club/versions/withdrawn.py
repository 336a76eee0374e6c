"""Deletes what a machine has of the files that their owners have withdrawn: copies, tokens and rows to replay.

It follows only from the log, so it also cleans a folder that was never cleaned, or one that a backup has added to.
"""

from __future__ import annotations

import contextlib
import filecmp
import shutil
from collections.abc import Sequence
from pathlib import Path

from actors.club.courier import delete_partial
from checkpoint.storage.bundles import TEXTS, WISH
from checkpoint.storage.store import Store
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.remembered import RememberedHost
from orchestrator.club.formats.versions import VersionState
from orchestrator.club.versions.contributions import FOLDER, Contribution, Contributions, State
from orchestrator.club.versions.learned_rows import forget_rows
from orchestrator.club.versions.version_data import DATA, kept_settings
from orchestrator.club.versions.version_sources import CHOSEN
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import content_hash, open_corpus
from orchestrator.data.errors import DataError
from orchestrator.data.stored.kept_tokens import find_kept
from orchestrator.data.tokens.id_store import delete_documents
from orchestrator.data.tokens.tokenised import cache_folder


def erase_withdrawn(club: ClubFolder, known: Contributions) -> None:
    """Delete all of them. Only a version that is being trained keeps its tokens. Raises ValueError, OSError."""
    files = known.all()
    withdrawn = [one for one in files if one.state is State.WITHDRAWN]
    standing = [one for one in files if one.state is not State.WITHDRAWN]
    store = Store.open(club.url)
    for one in withdrawn:
        digest = one.bundle.digest
        if any(other.bundle == one.bundle for other in standing):  # two people have offered equal files
            continue
        if (path := known.path(one)) is not None:
            erase_cached(club, path, one.field)
        store.delete([WISH + digest])
        store.delete_folder(f"{TEXTS}/{digest}")
        delete_partial(Path(club.url), f"{TEXTS}/{digest}")
        for folder in (club.folder / FOLDER).glob(f"*{digest}*"):
            shutil.rmtree(folder, ignore_errors=True)
    _erase_from_versions(club, withdrawn, standing)


def erase_cached(club: ClubFolder, path: Path, field: str) -> None:
    """Delete what the cache has of a file's content, under whichever name it was read. Raises ValueError, OSError."""
    cache = _cache_of(club)
    for read_as in (field, CHOSEN):
        with contextlib.suppress(ValueError):  # what cannot be read so has never been cached so
            delete_documents(cache, content_hash(open_corpus(DataConfig(str(path), read_as))))
    for folder in cache.glob("pairs-*"):
        copies = list(folder.iterdir())
        if any(filecmp.cmp(path, copy, shallow=False) for copy in copies):
            delete_documents(cache, content_hash(open_corpus(DataConfig(str(folder), field))))
            shutil.rmtree(folder)


def _cache_of(club: ClubFolder) -> Path:
    remembered = RememberedHost.find(club.notice.run_id, club.folder.name)
    return cache_folder(DataConfig(cache=remembered.settings.get("data.cache", "") if remembered else ""))


def _erase_from_versions(club: ClubFolder, withdrawn: Sequence[Contribution], standing: Sequence[Contribution]) -> None:
    numbers = {number for one in withdrawn for number in one.versions}
    if not (numbers and (club.folder / DATA).is_dir()):
        return
    for version in club.versions():
        if version.number not in numbers or version.state is VersionState.TRAINING:
            continue
        forget_rows(version, club.folder, {one.code for one in standing})  # first, since it reads the tokens
        data = kept_settings(club.folder, version.number)
        for source, _ in data.sources() if data else ():
            if any(one.bundle.digest in source.source for one in withdrawn):  # the file itself may be gone already
                with contextlib.suppress(DataError):
                    if (kept := find_kept(source)) is not None:
                        delete_documents(_cache_of(club), kept.record.fingerprint)
        shutil.rmtree(club.folder / DATA / f"v{version.number}", ignore_errors=True)
