"""Finds the files that `data.source` names, on this machine or at an fsspec URL.

The result is a `Listing`, which can open its files and be sent to a task on another node. Each file has a *mark*, such
as an ETag or its times of change, by which the cache notices new content without reading it. A repository of the
Hugging Face Hub is pinned to the commit that was listed.

`list_files` has three cases: `_Walk` searches this machine folder by folder, `_list_remote` searches a URL with one
listing, and `_list_hub` adds the pinning to that. Each asks a `Selection` which files are no training data.
"""

from __future__ import annotations

import errno
import os
import stat
from collections import defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import partial
from glob import escape, has_magic
from itertools import takewhile
from pathlib import Path
from typing import Any, BinaryIO, cast
from urllib.parse import quote

from checkpoint.storage.urls import local_path, open_place
from orchestrator.data.corpus.selection import Selection
from orchestrator.data.errors import DataError
from orchestrator.data.formats.ranged_file import RangedFile, fetch_range
from sharding.pretrained.hub_client import limit_timeouts
from sharding.pretrained.retries import retried

_CONTENT_MARKS = ("ETag", "etag", "md5Hash", "content_md5", "blob_id", "xet_hash")
_EVERYTHING = ["**", "*"]
HUB_BLOCK = 2**26
"""The bytes of one request to the Hub. They are many, since it limits the number of requests and not their bytes."""
LISTINGS = 3
"""How often a repository of the Hub is listed before giving up, if it keeps changing meanwhile."""
_listed_commits: dict[str, str] = {}
"""Path on the Hub -> the commit whose listing its file system has cached."""


@dataclass(frozen=True, order=True)
class FoundFile:
    """One file of a source."""

    path: str
    """The absolute path, without the protocol."""
    size: int
    """The size of the file in bytes."""
    mark: str
    """Changes whenever the content does; empty if the file system has nothing reliable."""


@dataclass(frozen=True)
class _Address:
    """Pickles a file system as its constructor's arguments, so that the receiver makes an instance of its own."""

    files: Any

    def __reduce__(self) -> tuple[Any, ...]:
        kind: Any = type(self.files)
        return partial(kind, **self.files.storage_options), self.files.storage_args


@dataclass(frozen=True)
class Listing:
    """The files of a source. It keeps only their names, as a corpus may have millions."""

    file_system: Any
    folder: str
    """The beginning of all paths, with its last slash."""
    names: list[str]
    """The rest of each path, sorted."""
    remote: dict[str, FoundFile] | None = None
    """The remote files by path; None on this machine."""
    revision: str = ""
    """The commit of a repository of the Hub that was listed. Its files are read from there, whatever follows it."""
    hub_root: str = ""
    """The beginning of the paths that names that repository, with its last slash."""
    hub_url: str = ""
    """The address that takes the place of `hub_root` in a download from that commit."""

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle without the Hub file system's cache, which would send the whole dataset's listing to each task."""
        files = self.file_system
        return Listing, (
            _Address(files) if _is_hub(files) else files,
            self.folder,
            self.names,
            self.remote,
            self.revision,
            self.hub_root,
            self.hub_url,
        )

    def open(self, path: str, block_size: int | None = None) -> BinaryIO:
        """Open one of the remote files. A file of the Hub is read from the listed commit, in large blocks."""
        files = self.file_system
        options = {"block_size": block_size} if block_size else {}
        if _is_hub(files) and self.remote is not None and path in self.remote:
            if self.hub_url and path.startswith(self.hub_root):
                fetch = partial(fetch_range, self.hub_url + quote(path.removeprefix(self.hub_root)), files.token)
                return cast(BinaryIO, RangedFile(fetch, self.remote[path].size, HUB_BLOCK))
            # Without its size, the file would be looked up in a new listing of its folder.
            options = {"block_size": HUB_BLOCK, "size": self.remote[path].size}
            if self.revision:
                limit_timeouts()
                place = files.resolve_path(path)
                path = f"{place.unresolve().removesuffix('/' + place.path_in_repo).partition('@')[0]}@{self.revision}"
                path += f"/{place.path_in_repo}"
        return cast(BinaryIO, files.open(path, "rb", **options))

    def describe(self, name: str) -> FoundFile:
        """Return one of the files. Raises OSError."""
        path = self.folder + name
        if self.remote is not None:
            return self.remote[path]
        status = os.stat(path)
        return FoundFile(path, status.st_size, content_mark(status))


def find_files(source: str) -> tuple[Any, list[FoundFile]]:
    """Return the fsspec file system of a source, and all its files sorted by path; see `list_files`."""
    listing = list_files(source)
    return listing.file_system, [listing.describe(name) for name in listing.names]


def list_files(source: str, selection: Selection | None = None) -> Listing:
    """Return the files of a source, without those that `selection` leaves out of a folder or pattern.

    A source is a file, a folder (all files below it) or a pattern with `*`, `?`, `[...]` and `**`. What exists under a
    name is taken literally: a folder `a[1]` is no pattern. Hidden files match only a pattern that begins with a dot.
    Raises DataError or an error of the file system.
    """
    files, path = open_place(source)
    if (local := local_path(source)) is None:
        if _is_hub(files):
            return retried(partial(_list_hub, files, path, selection))
        return _list_remote(files, path, selection)
    folder, parts = _literal_beginning(str(Path(local).absolute()))
    if not parts and not os.path.isdir(folder):
        if not stat.S_ISREG(os.stat(folder).st_mode):
            raise DataError(
                f"{folder} is a device, pipe or socket, which cannot be read several times; write its content to a "
                "file and name that in data.source."
            )
        return Listing(files, "", [folder])
    walk = _Walk(os.path.join(folder, ""), selection)
    names = walk.matches([*parts, "*"] if parts[-1:] == ["**"] else parts or _EVERYTHING)
    return Listing(files, walk.root, selection.of_dataset(walk.root, names) if selection else names)


def content_mark(status: os.stat_result) -> str:
    """Return a mark that changes with a local file's content.

    The modification time alone does not: `cp -p`, `rsync` and `touch` set it. No program can set the time of
    status change.
    """
    return f"{status.st_mtime_ns} {status.st_ctime_ns}"


def _literal_beginning(path: str) -> tuple[str, list[str]]:
    """Split a path into the part that exists and the rest, which is a pattern.

    `*.txt` stays a pattern if there is a file of that name, which a mistake in a shell leaves easily.
    """
    existing = os.sep
    parts = [part for part in path.split(os.sep) if part]
    while parts:
        below = os.path.join(existing, parts[0])
        if not os.path.lexists(below) or ("*" in parts[0] and not os.path.isdir(below)):
            break
        existing = below
        parts.pop(0)
    return existing, parts


class _Walk:
    """Matches a pattern below a folder. Paths are relative to it, and those of folders end with a slash."""

    def __init__(self, root: str, selection: Selection | None) -> None:
        self.root = root
        self._selection = selection
        self._left: set[str] = set()

    def matches(self, parts: list[str]) -> list[str]:
        """Return the files that match the parts of a pattern, sorted. Raises OSError for an unreadable folder."""
        folders = [""]
        for part in parts[:-1]:
            if part == "**":
                folders = list(self._all_below(folders))
            else:
                folders = [below for folder in folders for below in self._entries(folder, part, folders=True)]
        return sorted(file for folder in folders for file in self._entries(folder, parts[-1], folders=False))

    def _all_below(self, folders: list[str]) -> Iterator[str]:
        """Yield these folders and all below them, each once. Links come last, so a folder keeps its own name."""
        waiting = deque(folders)
        links = deque[str]()
        above = {str(parent) for folder in folders for parent in Path(self.root + folder).resolve().parents}
        seen: set[str] = set()
        while waiting or links:
            folder = (waiting or links).popleft()
            real = os.path.realpath(self.root + folder)
            if real in seen or (real in above and folder not in folders):
                if os.path.islink(self.root + folder[:-1]):
                    self._leave(folder, "a link to a folder that is read already, or above it")
                continue
            seen.add(real)
            yield folder
            for below in sorted(self._entries(folder, "*", folders=True)):
                (links if os.path.islink(self.root + below[:-1]) else waiting).append(below)

    def _entries(self, folder: str, part: str, *, folders: bool) -> Iterator[str]:
        """Yield the folders, or the files, in a folder that match one part of a pattern."""
        try:
            entries = os.scandir(self.root + folder)
        except FileNotFoundError:  # a run deletes its old checkpoints
            return
        with entries:
            for entry in entries:
                if (part == "*" or fnmatchcase(entry.name, part)) and self._is_folder(entry, folder) is folders:
                    path = folder + entry.name + "/" * folders
                    if entry.name.startswith(".") and not part.startswith("."):
                        self._leave(path, "hidden")
                    elif self._is_taken(path) and (folders or entry.is_file() or _is_file(entry.path)):
                        yield path

    def _is_folder(self, entry: os.DirEntry[str], folder: str) -> bool | None:
        """Whether an entry is a folder; None for a link that leads to itself."""
        try:
            return entry.is_dir()
        except OSError as error:
            if error.errno != errno.ELOOP:
                raise
        self._leave(folder + entry.name, "a loop of links")
        return None

    def _is_taken(self, path: str) -> bool:
        if self._selection is None:
            return True
        if path.endswith("/"):
            reason = self._selection.of_folder(self.root, path, lambda: os.listdir(self.root + path))
        else:
            reason = self._selection.of_file(self.root, path)
        if reason:
            self._leave(path, reason)
        return not reason

    def _leave(self, path: str, reason: str) -> None:
        if self._selection is not None and path not in self._left:
            self._left.add(path)
            self._selection.leave(path, reason)


def _is_file(path: str) -> bool:
    """Whether a path is a regular file. Raises OSError for a broken link, since the text behind it is missing."""
    return stat.S_ISREG(os.stat(path).st_mode)


def _is_hub(files: Any) -> bool:
    return getattr(files, "protocol", "") == "hf"


def _list_hub(files: Any, path: str, selection: Selection | None) -> Listing:
    """List files on the Hub, and pin the listing to the commit that was current both before and after it.

    Paths keep the name of their branch, so that a commit which changes no data file leaves caches valid.
    """
    from huggingface_hub import HfApi, hf_hub_url

    limit_timeouts()
    place = files.resolve_path(path)
    if not hasattr(place, "repo_id"):  # a bucket has no commits
        return _list_remote(files, path, selection)
    api = HfApi(files.endpoint, token=files.token)
    about = partial(api.repo_info, place.repo_id, repo_type=place.repo_type, revision=place.revision, expand=["sha"])
    for _ in range(LISTINGS):
        commit = about().sha or ""
        if _listed_commits.get(path, commit) != commit:
            files.invalidate_cache()
        _listed_commits[path] = commit
        listing = _list_remote(files, path, selection)
        if commit == (about().sha or ""):
            root = place.unresolve().removesuffix(f"/{place.path_in_repo}")
            revision = commit or place.revision
            url = hf_hub_url(place.repo_id, "", repo_type=place.repo_type, revision=revision, endpoint=files.endpoint)
            return replace(listing, revision=commit, hub_root=f"{root}/", hub_url=url)
    raise DataError(f"{place.repo_id} keeps changing while its files are listed; name a revision, as in NAME@COMMIT.")


def _list_remote(files: Any, path: str, selection: Selection | None) -> Listing:
    """List the files at a URL with one search, and then apply `selection` to their folders and names."""
    if path.startswith(("http://", "https://")):  # or the end of a signature would count as the file's name
        place, mark, query = path.partition("?")
        path = place + mark + query.replace("/", "%2F")
    by_path = {file.path: file for file in _find_remote(files, path)}
    if selection is None or list(by_path) == [path]:
        return Listing(files, "", sorted(by_path), by_path)
    root = "".join(f"{part}/" for part in takewhile(lambda part: not has_magic(part), path.rstrip("/").split("/")))
    root = root if all(name.startswith(root) for name in by_path) else ""
    names = sorted(name.removeprefix(root) for name in by_path)
    entries: dict[str, set[str]] = defaultdict(set)
    for name in names:
        for folder in _folders_of(name):
            entries[folder].add(name.removeprefix(folder).partition("/")[0])
    reasons = {folder: selection.of_folder(root, folder, inside.copy) for folder, inside in entries.items()}
    taken = []
    for name in names:
        if reason := next(filter(None, map(reasons.get, _folders_of(name))), "") or selection.of_file(root, name):
            selection.leave(name, reason)
        else:
            taken.append(name)
    return Listing(files, root, selection.of_dataset(root, taken), by_path)


def _folders_of(name: str) -> list[str]:
    return [name[: place + 1] for place, character in enumerate(name) if character == "/"]


def _find_remote(files: Any, path: str) -> Iterator[FoundFile]:
    try:
        infos = {path: files.info(path)}
    except FileNotFoundError:
        infos = files.glob(_with_literal_folders(files, path), detail=True)
    else:
        if infos[path]["type"] == "directory":
            infos = files.find(path, detail=True)
    for name, info in infos.items():
        if info["type"] == "file" and ("/." not in name or "/." in path):
            mark = next((str(info[key]) for key in _CONTENT_MARKS if info.get(key)), "")
            yield FoundFile(name, info["size"] or 0, mark)


def _with_literal_folders(files: Any, pattern: str) -> str:
    """Return the pattern with brackets escaped in folders that exist."""
    parts = pattern.split("/")
    for number, part in enumerate(parts[:-1]):
        if "[" in part and files.exists("/".join(pattern.split("/")[: number + 1])):
            parts[number] = escape(part)
    return "/".join(parts)
