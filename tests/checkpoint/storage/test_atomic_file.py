"""Files are replaced atomically and durably."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from checkpoint.storage import atomic_file
from checkpoint.storage.atomic_file import atomic_write, fsync_folder


def test_a_file_appears_only_when_it_is_complete(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with atomic_write(path) as file:
        file.write(b"new")
        file.flush()
        assert path.read_bytes() == b"old"
        (temporary,) = [one for one in tmp_path.iterdir() if one != path]
        assert temporary.name.startswith(".file.") and temporary.name.endswith(".tmp")
        assert temporary.stat().st_mode & 0o077 == 0, "from its first byte on"
    assert path.read_bytes() == b"new"
    assert [one.name for one in tmp_path.iterdir()] == ["file"]


@pytest.mark.parametrize("mode", [0o600, 0o644])
def test_a_file_has_the_requested_permissions(tmp_path: Path, mode: int) -> None:
    with atomic_write(tmp_path / "file", mode) as file:
        file.write(b"x")
    assert (tmp_path / "file").stat().st_mode & 0o777 == mode
    with atomic_write(tmp_path / "other") as file:
        file.write(b"x")
    assert (tmp_path / "other").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("error", [ValueError("no"), KeyboardInterrupt()])
def test_an_error_leaves_the_old_file_and_nothing_else(tmp_path: Path, error: BaseException) -> None:
    path = tmp_path / "file"
    path.write_bytes(b"old")
    with pytest.raises(type(error)), atomic_write(path) as file:
        file.write(b"half of it")
        raise error
    assert path.read_bytes() == b"old"
    assert [one.name for one in tmp_path.iterdir()] == ["file"]


def test_content_is_synced_before_the_rename_and_the_rename_before_returning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log: list[str] = []
    sync, replace, permit = os.fsync, os.replace, os.chmod

    def synced(handle: int) -> None:
        log.append("sync folder" if os.path.isdir(f"/proc/self/fd/{handle}") else "sync file")
        sync(handle)

    def replaced(*given: str) -> None:
        log.append("rename")
        replace(*given)

    def permitted(path: str, mode: int) -> None:
        log.append("permissions")
        permit(path, mode)

    monkeypatch.setattr(atomic_file.os, "fsync", synced)
    monkeypatch.setattr(atomic_file.os, "replace", replaced)
    monkeypatch.setattr(atomic_file.os, "chmod", permitted)
    with atomic_write(tmp_path / "file") as file:
        file.write(b"x")
    assert log == ["sync file", "permissions", "rename", "sync folder"]


def test_a_missing_folder_cannot_be_synced(tmp_path: Path) -> None:
    fsync_folder(tmp_path)
    with pytest.raises(FileNotFoundError):
        fsync_folder(tmp_path / "none")


def test_syncing_a_folder_leaves_no_file_open(tmp_path: Path) -> None:
    before = len(os.listdir("/proc/self/fd"))
    for _ in range(5):
        fsync_folder(tmp_path)
    assert len(os.listdir("/proc/self/fd")) == before


@pytest.mark.parametrize("number", [errno.EINVAL, errno.ENOTSUP])
def test_a_file_system_without_fsync_and_permissions_is_used_and_reported_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, number: int
) -> None:
    """As on network shares and FAT."""

    def refuse(error: int) -> Callable[..., None]:
        def call(*_: object) -> None:
            raise OSError(error, os.strerror(error))

        return call

    monkeypatch.setattr(atomic_file.os, "fsync", refuse(number))
    monkeypatch.setattr(atomic_file.os, "chmod", refuse(errno.EPERM))
    for _ in range(3):
        with atomic_write(tmp_path / "file", 0o644) as file:
            file.write(b"x")
    assert (tmp_path / "file").read_bytes() == b"x"
    assert [record.getMessage().split("support ")[1] for record in caplog.records] == [
        "fsync. The run continues without.",
        "permissions. The run continues without.",
    ]


def test_a_disk_error_is_not_taken_for_a_missing_operation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(handle: int) -> None:
        raise OSError(errno.EIO, "broken")

    monkeypatch.setattr(atomic_file.os, "fsync", fail)
    with pytest.raises(OSError, match="broken"), atomic_write(tmp_path / "file") as file:
        file.write(b"x")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("error", "calls"), [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"]), (errno.EIO, None)])
def test_a_mac_empties_the_cache_of_its_disk(tmp_path, monkeypatch, error, calls):
    made = []

    def full(handle, command):
        made.append("full" if command == 51 else command)
        if error:
            raise OSError(error, os.strerror(error))

    monkeypatch.setattr(atomic_file, "fcntl", SimpleNamespace(F_FULLFSYNC=51, fcntl=full))
    monkeypatch.setattr(atomic_file.os, "fsync", lambda handle: made.append("fsync"))
    with pytest.raises(OSError, match="Input/output") if calls is None else contextlib.nullcontext():
        fsync_folder(tmp_path)
    assert made == (calls or ["full"])
