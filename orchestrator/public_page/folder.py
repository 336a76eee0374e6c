"""The files of a public page, in a folder, a bucket or on a web server."""

from __future__ import annotations

import posixpath
from urllib.parse import unquote

from checkpoint.format.errors import StoreError
from checkpoint.storage.retry import RetryPolicy
from checkpoint.storage.store import Store
from checkpoint.storage.urls import open_place

INDEX = "index.html"
SUMMARY = "run.json"
STATE = "state.json"
CONTENT_TYPES = {".html": "text/html; charset=utf-8", ".json": "application/json", ".jsonl": "application/x-ndjson"}


def page_url(address: str) -> str:
    """Return the folder of a page, given that or what a browser shows as its address."""
    if address.startswith(("http://", "https://", "file://")):
        address = address.partition("#")[0].partition("?")[0]
    if address.startswith("file://"):
        address = unquote(address.removeprefix("file://"))
    folder, name = posixpath.split(address)
    return (folder or ".") if name in (INDEX, SUMMARY) else address


def upload_options(protocols: tuple[str, ...], name: str) -> dict[str, object]:
    """Return what makes a bucket serve a file as what it is, and keeps caches from showing an old one."""
    kind = CONTENT_TYPES[posixpath.splitext(name)[1]]
    if "s3" in protocols:
        return {"ContentType": kind, "CacheControl": "no-cache"}
    if "gs" in protocols:
        return {"content_type": kind, "fixed_key_metadata": {"cache_control": "no-cache"}}
    if "abfs" in protocols:
        from azure.storage.blob import ContentSettings  # type: ignore[import-not-found,unused-ignore]

        return {"content_settings": ContentSettings(content_type=kind, cache_control="no-cache")}
    return {}


class PageFolder:
    """Reads and writes whole files, and never lists any. Raises StoreError, like its methods."""

    def __init__(self, url: str) -> None:
        self._store = Store.open(url, RetryPolicy(max_attempts=3))
        self._fs, self._root = open_place(url)

    def read(self, name: str) -> bytes | None:
        """Return a file; None if there is none."""
        try:
            return self._store.fetch(name)
        except FileNotFoundError:
            return None

    def write(self, name: str, data: bytes) -> None:
        """Write or replace a file atomically."""
        protocol = self._fs.protocol
        options = upload_options((protocol,) if isinstance(protocol, str) else tuple(protocol), name)
        if not options:
            self._store.put(name, data)
            return
        try:
            self._fs.pipe_file(f"{self._root.rstrip('/')}/{name}", data, **options)
        except Exception as error:  # each file system has errors of its own
            raise StoreError(f"writing {name} failed: {str(error).partition(chr(10))[0]}") from error
