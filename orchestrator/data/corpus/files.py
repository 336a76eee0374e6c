"""The usual corpus: files of text, JSON, CSV and Parquet, also compressed, from this machine or any fsspec URL.

`TextFiles` reads the files that `selection.py` has taken, one after the other, each with the reader of its format. A
file that is one damaged document, or a chat without the wanted person, is left out with a note, unless all files are.
The corpus's *stamp* is a hash of the files' metadata, which is part of its key in the cache of token ids.
"""

from __future__ import annotations

import array
import dataclasses
import hashlib
import io
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property, lru_cache
from itertools import accumulate
from pathlib import Path
from typing import BinaryIO

from checkpoint.storage.job_folders import upload_root
from checkpoint.storage.urls import open_place
from orchestrator.data.chats.assistants import RatedDown
from orchestrator.data.corpus.file_search import FoundFile, Listing, find_files, list_files
from orchestrator.data.corpus.selection import SHARD_FILE, SHARDS_MANIFEST, VALIDATED, Selection
from orchestrator.data.digest import RunningDigest
from orchestrator.data.errors import BadDocumentError, DataError, NoAnswersError, all_held_out
from orchestrator.data.formats.encodings import check_encoding
from orchestrator.data.formats.export_files import ratings_path
from orchestrator.data.formats.formats import TEXT, check_archive, check_name, is_its_document, read_file
from orchestrator.data.formats.reading import Reading
from orchestrator.data.formats.streams import seekable
from orchestrator.data.notes import Topic
from orchestrator.data.rows.documents import Document
from orchestrator.data.rows.limits import MAX_ROW_BYTES
from sharding.extensions import Hook, MissingExtensionError
from sharding.pretrained.hub_client import client_fault
from sharding.pretrained.wrong_files import WrongFileError, read_small

MAX_WHOLE = 128 << 20
"""The bytes of a tokenizer.json at most. Those of large vocabularies have about 30 MB."""
_SMALL_FILE = 2**16
"""Bytes up to which a file is read at once, which is ten times faster than through a stream."""
_READ_RATINGS: Hook[Callable[[bytes, str], RatedDown]] = Hook("orchestrator", "chats.rating_files", "read_ratings")


class TextFiles:
    """The files that a source names, sorted by path. `selection` says which, and `formats.FORMATS` how each is read."""

    is_part = False
    """Whether the source has further files, so that it is no error if all of these are left out."""

    def __init__(self, source: str, field: str, reading: Reading | None = None, listing: Listing | None = None) -> None:
        """Find the files, unless they are given. Raises DataError when there are none, or one cannot be read."""
        self._source = source
        self._field = field
        self._reading = reading or Reading()
        listing = listing or selected_files(source, self._reading)
        self._names = "\0".join(listing.names)
        """The names of the files in one string, as a list takes 60 bytes more for each."""
        self._listing = dataclasses.replace(listing, names=[])
        for name in listing.names:
            self._check_name(listing.folder + name)
        self._position: tuple[int, BinaryIO] = (0, io.BytesIO())
        """Number and stream of the file that is being read."""

    def __iter__(self) -> Iterator[Document]:
        """Yield the documents file by file. Raises DataError when a file cannot be read or parsed."""
        refused: DataError | None = None
        refusals = 0
        number = 0
        for number, name in enumerate(self._each_name()):
            path = self._listing.folder + name
            try:
                content = self._small_content(path)
                if content and is_its_document(content, self._field, path, self._reading):
                    self._reading.notes.add(Topic.TAKEN, TEXT.name, path.rpartition("/")[2])
                    yield content
                    continue
                with self._open(path) if content is None else io.BytesIO(content) as stream:
                    self._position = number, stream
                    yield from read_file(stream, self._field, path, self._with_ratings(path))
            except NoAnswersError as error:
                refused = refused or error
                refusals += 1
                self._reading.notes.add(Topic.LEFT, "without answers of that person", path.rpartition("/")[2])
            except BadDocumentError as error:
                refused = refused or error
                refusals += 1
                why = str(error).removeprefix(path).partition(";")[0].removesuffix(", or leave it out.").strip()
                self._reading.notes.add_all([(Topic.LEFT, f"it {why}")], path.rpartition("/")[2])
            except Exception:
                with readable(path):  # converts the error; around each file it would take a tenth of a small one's time
                    raise
        if refused is not None and refusals > number and not self.is_part:  # every file was refused
            raise refused

    def stamp(self) -> str | None:
        """Hash path, size and content mark of every file; None if one has no mark (HTTP, memory)."""
        running = RunningDigest()
        reading = self._reading
        running.add(repr((self._field, reading.encoding, reading.format, reading.split_at_marks)))
        with readable(f"data.source '{self._source}'"):
            for file in map(self._listing.describe, self._each_name()):
                if not file.mark:
                    return None
                if file.size:  # the log of a run is empty at first, and then left out
                    running.add(_identity(file, is_local=self._listing.remote is None))
                if ratings := self._ratings(file.path):
                    running.add(ratings)
        return running.hex()

    def listing(self) -> Listing:
        """Return the files."""
        return dataclasses.replace(self._listing, names=list(self._each_name()))

    def share_read(self) -> float:
        """Return how far the iteration under way is, from 0 to 1, by the bytes of the files as they are stored."""
        number, stream = self._position
        inside = 0 if stream.closed else stream.tell()
        return min(1.0, (self._starts[number] + inside) / max(1, self._starts[-1]))

    @cached_property
    def _starts(self) -> array.array[int]:
        """The offset of each file in all stored bytes, and last their total."""
        with readable(f"data.source '{self._source}'"):
            sizes = (file.size for file in map(self._listing.describe, self._each_name()))
            return array.array("q", accumulate(sizes, initial=0))

    def _check_name(self, path: str) -> None:
        check_name(path)
        if path.lower().endswith(".zip"):
            with readable(path), self._open(path) as stream, seekable(stream) as file:
                check_archive(file, path)

    def _ratings(self, path: str) -> bytes:
        """Return the content of the file that has the ratings of ChatGPT's export, if this is one."""
        files = self._listing.file_system
        beside = ratings_path(path)
        if not (beside and files.isfile(beside) and files.size(beside)):
            return b""
        return bytes(files.cat_file(beside, 0, min(files.size(beside), MAX_ROW_BYTES + 1)))

    def _with_ratings(self, path: str) -> Reading:
        if not (ratings := self._ratings(path)):
            return self._reading
        read_ratings = _READ_RATINGS.require(f"{path}, which has ratings beside it,")
        return dataclasses.replace(self._reading, rated_down=read_ratings(ratings, ratings_path(path)))

    def _each_name(self) -> Iterator[str]:
        return (name[0] for name in re.finditer(r"[^\0]+", self._names))

    def _open(self, path: str) -> BinaryIO:
        if self._listing.remote is None:
            return open(path, "rb")
        return self._listing.open(path)

    def _small_content(self, path: str) -> bytes | None:
        """Return the content of a small file of this machine; else None."""
        if self._listing.remote is not None:
            return None
        handle = os.open(path, os.O_RDONLY)
        try:
            content = os.read(handle, _SMALL_FILE)
            return None if os.read(handle, 1) else content
        finally:
            os.close(handle)


def _identity(file: FoundFile, *, is_local: bool) -> str:
    """Return what stands for a file in a stamp.

    After any edit of a project, Ray unpacks all of it anew, to another folder. Its files are therefore known by their
    content, of which an upload has a few hundred megabytes at most.
    """
    root = upload_root(file.path) if is_local else None
    if root is None:
        return f"{file.path} {file.size} {file.mark}"
    return f"uploaded {Path(file.path).relative_to(root)} {_content_hash(file)}"


@lru_cache(1 << 16)  # a start opens its corpus several times
def _content_hash(file: FoundFile) -> str:
    with open(file.path, "rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()


def selected_files(source: str, reading: Reading) -> Listing:
    """Return the files of a source that `selection` takes. Raises DataError when there are none."""
    check_encoding(reading.encoding)
    with readable(f"data.source '{source}'"):
        selection = Selection(open_place(source)[0], reading, source)
        listing = list_files(source, selection)
        is_held_out = len(listing.names) == 1 and selection.is_held_out(listing.folder + listing.names[0])
    if is_held_out or (not listing.names and any(why == VALIDATED for why, _, _ in reading.notes.of(Topic.LEFT))):
        raise all_held_out(source)
    if not listing.names:
        if left := reading.notes.of(Topic.LEFT):
            files = ", ".join(f"{examples[0]} ({reason})" for reason, _, examples in left)
            raise DataError(f"data.source '{source}' has only what is left out: {files}; name a file to read it.")
        raise DataError(f"data.source '{source}' matches no file; check the path.")
    names = (name.rpartition("/")[2] for name in listing.names if name.endswith((".tokens", ".receipt")))
    if any(map(SHARD_FILE.fullmatch, names)):
        raise DataError(
            f"data.source '{source}' has shards, but no {SHARDS_MANIFEST} can be read there; name their folder, after "
            "`tessera tokenize` has finished."
        )
    return listing


def read_whole(source: str, limit: int = MAX_WHOLE) -> bytes:
    """Return the content of one file of text, decompressed. Raises DataError, also above `limit` bytes."""
    with readable(source):
        file_system, files = find_files(source)
        if len(files) != 1:
            raise DataError(f"'{source}' is no file.")
        with file_system.open(files[0].path, "rb", compression="infer") as stream:
            try:
                return read_small(stream, limit, files[0].size or 0)
            except WrongFileError as error:
                raise DataError(f"'{source}' {error}.") from error


@contextmanager
def readable(place: str) -> Iterator[None]:
    """Turn errors of file systems into a DataError that names the place."""
    try:
        yield
    except DataError, MissingExtensionError:
        raise
    except MemoryError as error:
        raise DataError(f"{place} needs more memory than there is; divide its largest rows, or free memory.") from error
    except Exception as error:  # each file system and decompressor of fsspec has its own errors
        if "hf://" in place and (fault := client_fault()):
            raise DataError(f"{place} cannot be read from the Hub, since {fault}.") from None
        if isinstance(error, ImportError):
            raise DataError(f"{place} needs another package: {error} (S3: pip install s3fs).") from error
        raise DataError(
            f"{place} cannot be read ({type(error).__name__}: {error}); check the address, the access "
            "rights and the file itself."
        ) from error
