"""Files at a URL through fsspec: atomic writes, range reads, listings, deletions.

A `Store` is the folder or bucket that has a run's checkpoints, and hides which of the two it is. Its methods block.

A reader finds the old file or the new one, never a partial one: on a local disk, a file is written under a temporary
name, synced and renamed; object stores write atomically. Failed operations are retried, as all of them are idempotent.
"""

from __future__ import annotations

import contextlib
import errno
import posixpath
import uuid
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypeVar

from checkpoint.format.errors import StoreError
from checkpoint.storage.atomic_file import fsync_folder, fsync_handle
from checkpoint.storage.free_space import free_bytes
from checkpoint.storage.retry import RetryPolicy
from checkpoint.storage.s3_keys import error_code, is_refused_key, renew_key
from checkpoint.storage.urls import OBJECT_STORES, open_place, open_public_place

Answer = TypeVar("Answer")
TEMPORARY_PREFIX = ".writing-"
"""Prefix of temporary files, which are never read."""
NOT_FOUND = (FileNotFoundError, NotADirectoryError, IsADirectoryError)
"""Errors of a missing file."""
PERMANENT_ERRORS = (PermissionError, NotImplementedError)
"""Errors that are not retried."""
BUCKETS = {"s3", "gs", "abfs"}
"""The protocols of object stores."""
DISK_FULL = (errno.ENOSPC, errno.EDQUOT)
_NO_CONDITIONS = "tessera_has_no_conditional_writes"
"""The attribute that marks a file system whose service has refused a conditional write. fsspec caches file systems, so
the next store at that service finds the mark."""


@dataclass(frozen=True)
class FileInfo:
    """A file in a listing."""

    size: int
    """The size of the file in bytes."""
    modified: float | None
    """Seconds since 1970 by the store's clock; None when the store does not report it."""


class Meter(Protocol):
    """Keeps uploads within a limit of traffic."""

    def writing(self, fs: Any, nbytes: int) -> contextlib.AbstractContextManager[None]:
        """Return the context in which a file of this size is written to an fsspec filesystem."""


class Store:
    """A folder at a URL. Paths are relative to it, with slashes.

    Args:
        fs: an fsspec filesystem.
        root: path of the folder in it.
        retry: number of attempts and waits after failures.
        meter: counts and paces what is written, unless the folder is on this machine.
    """

    def __init__(self, fs: Any, root: str, retry: RetryPolicy | None = None, meter: Meter | None = None) -> None:
        protocol = (fs.protocol,) if isinstance(fs.protocol, str) else tuple(fs.protocol)
        self.protocols: tuple[str, ...] = protocol
        """The names of its file system in fsspec."""
        self._fs = fs
        self._root = root.rstrip("/")
        self._retry = retry or RetryPolicy()
        if BUCKETS.intersection(protocol):
            self._retry = self._retry.for_bucket()
        self._local = "file" in protocol
        self._is_s3 = "s3" in protocol
        self._meter = meter

    @classmethod
    def open(
        cls, url: str, retry: RetryPolicy | None = None, meter: Meter | None = None, *, anonymous: bool = False
    ) -> Store:
        """Open the folder at `url`, a path or any fsspec URL (`file://`, `memory://`, `s3://`). It need not exist yet.

        With `anonymous`, requests carry no credentials.
        Raises StoreError when the URL is invalid or the package for its filesystem is not installed.
        """
        try:
            fs, root = open_public_place(url) if anonymous else open_place(url)
        except ImportError as error:
            hint = "; pip install s3fs" if url.startswith(("s3:", "s3a:")) else ""
            raise StoreError(f"{url!r} needs a package that is not installed ({error}){hint}.") from None
        except Exception as error:
            raise StoreError(f"{url!r} is not a URL of a folder ({_first_line(error)}).") from None
        return cls(fs, root, retry, meter)

    @property
    def is_local(self) -> bool:
        """Whether it is a folder of this machine."""
        return self._local

    def local_path(self, path: str) -> str:
        """Return where a store that `is_local` has a file or a folder."""
        return self._full(path)

    def put(self, path: str, data: bytes | bytearray | memoryview) -> None:
        """Write or replace a file atomically. Raises StoreError."""
        operation = self._put_local if self._local else self._put_object

        def write() -> None:
            try:
                operation(path, data)
            except NOT_FOUND as error:  # another process deleted the empty folder: the next attempt creates it again
                raise OSError(_first_line(error)) from error

        self._repeat(f"writing {path}", write)

    def upload(self, path: str, data: bytes, **options: Any) -> None:
        """Write or replace a file of a bucket, with options of its file system. Raises StoreError."""
        try:
            self._repeat(f"writing {path}", lambda: self._put_object(path, data, **options))
        except NOT_FOUND as error:
            raise StoreError(f"writing {path} failed: {_first_line(error)}.") from error

    def create(self, path: str, data: bytes | bytearray | memoryview) -> None:
        """Write a file atomically, unless it exists. That needs no right to overwrite or delete. Raises StoreError."""

        def write() -> None:
            try:
                if self._local:
                    self._put_local(path, data, replaces=False)
                else:
                    self._create_object(path, data)
            except NOT_FOUND as error:
                raise OSError(_first_line(error)) from error

        self._repeat(f"writing {path}", write)

    def read(self, path: str, start: int, stop: int) -> bytes:
        """Return bytes start .. stop - 1, or fewer at the end of the file. Raises StoreError, FileNotFoundError."""
        full = self._full(path)
        try:
            return self._repeat(f"reading {path}", lambda: self._read(full, start, stop))
        except NOT_FOUND:
            raise FileNotFoundError(path) from None

    def fetch(self, path: str, start: int | None = None, stop: int | None = None) -> bytes:
        """Return a file or a range of it with one request. Raises like `read`.

        Unlike `read`, the bounds are optional, and go to the file system's `cat_file` unchecked.
        """
        full = self._full(path) if self._root or self._local else path
        try:
            return bytes(self._repeat(f"reading {path}", lambda: self._fs.cat_file(full, start=start, end=stop)))
        except NOT_FOUND:
            raise FileNotFoundError(path) from None

    def sizes(self) -> dict[str, int]:
        """Return name -> size of the files and folders directly in the root. Raises StoreError."""

        def ask() -> dict[str, int]:
            self._fs.invalidate_cache()
            entries = [entry for entry in self._fs.ls(self._root, detail=True) if entry["name"] != f"{self._root}/"]
            return {entry["name"].rstrip("/").rpartition("/")[2]: int(entry["size"] or 0) for entry in entries}

        try:
            return self._repeat("listing the folder", ask)
        except NOT_FOUND:
            return {}

    def exists(self, path: str) -> bool:
        """Return whether a file exists. Raises StoreError."""
        return self.info(path) is not None

    def info(self, path: str) -> FileInfo | None:
        """Return size and time of a file; None when it does not exist. Raises StoreError."""

        def ask() -> FileInfo | None:
            self._fs.invalidate_cache()
            entry = self._fs.info(self._full(path))
            return _file_info(entry) if entry.get("type") == "file" else None

        try:
            return self._repeat(f"looking at {path}", ask)
        except NOT_FOUND:
            return None

    def folders(self, below: str = "") -> list[str]:
        """Return the sorted names of the folders directly below a folder, by default the root. Raises StoreError."""
        full = self._full(below) if below else self._root

        def ask() -> list[str]:
            self._fs.invalidate_cache()
            entries = self._fs.ls(full, detail=True)
            return sorted(entry["name"].rstrip("/").rpartition("/")[2] for entry in entries if _is_folder(entry))

        try:
            return self._repeat(f"listing {below or 'the checkpoints'}", ask)
        except NOT_FOUND:
            return []

    def files(self, folder: str) -> dict[str, FileInfo]:
        """Return all files below a folder by path; none when the folder does not exist. Raises StoreError."""
        full = self._full(folder)

        def ask() -> dict[str, FileInfo]:
            self._fs.invalidate_cache()
            entries: dict[str, Any] = self._fs.find(full, detail=True)
            return {folder + _tail(name, full): _file_info(entry) for name, entry in entries.items()}

        try:
            return self._repeat(f"listing {folder}", ask)
        except NOT_FOUND:
            return {}

    def free_bytes(self) -> int | None:
        """Return the free space of the disk that has the folder; None for other stores, and if it is not known."""
        if not self._local:
            return None
        try:
            return free_bytes(self._root)
        except OSError:
            return None

    def delete(self, paths: Iterable[str]) -> None:
        """Delete files that may not exist any more. Raises StoreError."""
        left = sorted(paths)
        # fsspec's `rm` would expand the characters `*?[` as a pattern.
        if not self._local and len(left) > 1 and not any(mark in self._root + "".join(left) for mark in "*?["):
            with contextlib.suppress(Exception):  # all files in one request; if it fails, one by one below
                self._fs.rm([self._full(path) for path in left])
                if not (self._is_s3 and self.exists(left[0])):  # s3fs does not report files that it was refused
                    return
        for path in left:
            with contextlib.suppress(FileNotFoundError):
                self._repeat(f"deleting {path}", partial(self._fs.rm_file, self._full(path)))

    def delete_folder(self, folder: str) -> None:
        """Delete all files below a folder, then the folder and its subfolders. Raises StoreError."""
        self.delete(self.files(folder))
        for path in (*(f"{folder}/{name}" for name in self.folders(folder)), folder):
            with contextlib.suppress(Exception):  # object stores have no folders; a folder with new files stays
                self._fs.rmdir(self._full(path))

    def _full(self, path: str) -> str:
        return f"{self._root}/{path}"

    def _read(self, full: str, start: int, stop: int) -> bytes:
        if start >= stop:
            return b""
        if self._is_s3:  # an opened file would have the size and the ETag of the last listing
            try:
                return bytes(self._fs.cat_file(full, start=start, end=stop))
            except OSError as error:
                if error_code(error) == "InvalidRange":  # it begins after the end of the file
                    return b""
                raise
        with self._fs.open(full, "rb", **({} if self._local else {"cache_type": "none"})) as file:
            file.seek(start)
            data: bytes = file.read(stop - start)
        return data

    def _put_object(self, path: str, data: bytes | bytearray | memoryview, **options: str) -> None:
        if not OBJECT_STORES.intersection(self.protocols):  # SFTP, for example, has real folders
            self._fs.makedirs(posixpath.dirname(self._full(path)), exist_ok=True)
        with self._meter.writing(self._fs, len(data)) if self._meter else contextlib.nullcontext():
            self._fs.pipe_file(self._full(path), bytes(data), **options)

    def _create_object(self, path: str, data: bytes | bytearray | memoryview) -> None:
        """Write an object unless it exists: by a conditional write, or else by checking first."""
        if not getattr(self._fs, _NO_CONDITIONS, False):
            try:
                self._put_object(path, data, mode="create")
                return
            except (OSError, NotImplementedError) as error:
                # ENOSYS and NotImplementedError mean that there are no conditional writes. Any other error is harmless
                # if the file exists.
                if isinstance(error, OSError) and error.errno != errno.ENOSYS:
                    with contextlib.suppress(StoreError):  # only the error of the write names the cause
                        if Store(self._fs, self._root, RetryPolicy(max_attempts=1)).exists(path):
                            return
                    raise
            setattr(self._fs, _NO_CONDITIONS, True)
        if not self.exists(path):
            self._put_object(path, data)

    def _put_local(self, path: str, data: bytes | bytearray | memoryview, *, replaces: bool = True) -> None:
        """Write and sync a temporary file, then rename it. Without `replaces`, an existing file stays."""
        full = self._full(path)
        folder, name = posixpath.split(full)
        temporary = f"{folder}/{TEMPORARY_PREFIX}{uuid.uuid4().hex[:8]}-{name}"
        if not self._fs.isdir(folder):
            self._fs.makedirs(folder, exist_ok=True)
            _sync_folder(posixpath.dirname(self._root))
        try:
            with self._fs.open(temporary, "wb") as file:
                file.write(data)
                file.flush()
                fsync_handle(file.fileno(), folder)
            if not replaces and self.exists(path):
                with contextlib.suppress(OSError):
                    self._fs.rm_file(temporary)
                return
            self._fs.mv(temporary, full)
        except Exception:
            with contextlib.suppress(Exception):
                self._fs.rm_file(temporary)
            raise
        _sync_folder(folder)
        _sync_folder(posixpath.dirname(folder))  # the process that created the folder may have died before it did this

    def _repeat(self, doing: str, operation: Callable[[], Answer]) -> Answer:
        """Run an operation until it succeeds. Raises StoreError after the last attempt, for any error of fsspec."""
        attempts = 0

        def attempt() -> Answer:
            nonlocal attempts
            attempts += 1
            if attempts > 1:
                self._fs.invalidate_cache()  # another writer may have replaced the file
            if self._is_s3:
                renew_key(self._fs)
            return operation()

        try:
            return self._retry.call(attempt, self._is_passing)
        except NOT_FOUND:
            raise
        except Exception as error:
            after = f" after {attempts} attempts" if self._is_passing(error) else ""
            raise StoreError(f"{doing} failed{after}: {_first_line(error)}.") from error

    def _is_passing(self, error: BaseException) -> bool:
        """Whether another attempt may succeed."""
        if not isinstance(error, Exception) or isinstance(error, NOT_FOUND):
            return False
        if self._retry.bucket_attempts and is_refused_key(error):  # somebody may be replacing the S3 key
            return True
        return not isinstance(error, PERMANENT_ERRORS) and getattr(error, "errno", None) not in DISK_FULL


def _sync_folder(folder: str) -> None:
    """Make renames in a folder durable, if the system supports it."""
    with contextlib.suppress(OSError):
        fsync_folder(folder)


def _first_line(error: Exception) -> str:
    return (str(error).splitlines() or [""])[0].rstrip(".") or type(error).__name__


def _is_folder(entry: dict[str, Any]) -> bool:
    return bool(entry.get("type") == "directory")


def _tail(name: str, full: str) -> str:
    """Return the part of a path below a folder. Some filesystems add a leading slash to paths."""
    at = name.find(full.lstrip("/"))
    return name[at + len(full.lstrip("/")) :]


def _file_info(entry: dict[str, Any]) -> FileInfo:
    for key in ("mtime", "LastModified", "last_modified", "modified", "updated", "created"):
        value = entry.get(key)
        if value is not None and not isinstance(value, str):
            seconds = value.timestamp() if hasattr(value, "timestamp") else float(value)
            return FileInfo(int(entry["size"] or 0), seconds)
    return FileInfo(int(entry["size"] or 0), None)
