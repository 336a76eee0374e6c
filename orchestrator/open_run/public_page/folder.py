"""The files of a public page, in a folder, a bucket or on a web server."""

from __future__ import annotations

import posixpath
from pathlib import Path
from urllib.parse import quote

from checkpoint.format.errors import StoreError
from checkpoint.storage.retry import RetryPolicy
from checkpoint.storage.s3 import SCHEMES, S3Service
from checkpoint.storage.s3_keys import error_code
from checkpoint.storage.store import Store
from checkpoint.storage.written_paths import file_url_path

INDEX = "index.html"
SUMMARY = "run.json"
STATE = "state.json"
NOW = "now.json"
PREVIEW = "preview.png"
UPDATED = "tessera-updated"
"""The name of the meta tag that tells to which `run.json` a page belongs."""
CONTENT_TYPES = {
    ".html": "text/html; charset=utf-8",
    ".json": "application/json",
    ".jsonl": "application/x-ndjson",
    ".png": "image/png",
    ".whl": "application/zip",
}


def page_url(address: str) -> str:
    """Return the folder of a page, given that or what a browser shows as its address."""
    if address.startswith(("http://", "https://", "file://")):
        address = address.partition("#")[0].partition("?")[0]
    address = file_url_path(address)
    folder, name = posixpath.split(address)
    return (folder or ".") if name in (INDEX, SUMMARY) else address


def is_page(text: str) -> bool:
    """Whether an argument names a public page, by its URL or its folder, and no run or report."""
    if "://" in text:
        return True
    folder = Path(page_url(text)).expanduser()
    return bool(text) and (folder / SUMMARY).is_file() and not (folder / "report.json").exists()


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


def readers_url(page: str, url: str) -> str:
    """Return where people read a page, given `public.page` and `public.url`; empty if that is not known."""
    if url or not page:
        return url if not url or url.endswith(("/", ".html")) else f"{url}/"
    scheme, _, place = page.rstrip("/").partition("://")
    if scheme in ("gs", "gcs"):
        return f"https://storage.googleapis.com/{quote(place)}/{INDEX}"
    if not page.startswith(SCHEMES):
        return ""
    service = S3Service.configured()
    if service.endpoint:
        endpoint = service.shareable().endpoint.rstrip("/")
        return endpoint and f"{endpoint}/{quote(place)}/{INDEX}"
    return f"https://s3.{service.region or 'us-east-1'}.amazonaws.com/{quote(place)}/{INDEX}"


def file_url(page: str, name: str) -> str:
    """Return the URL of a file beside a page."""
    return f"{page_url(page).rstrip('/')}/{name}"


class ForeignPageError(ValueError):
    """A folder has files of something else, which a page would replace."""


class PageFolder:
    """Reads and writes whole files, and never lists any. Raises StoreError, like its methods.

    Args:
        url: of the folder.
        anonymous: make requests without credentials.
    """

    def __init__(self, url: str, *, anonymous: bool = False) -> None:
        self._store = Store.open(url, RetryPolicy(max_attempts=3), anonymous=anonymous)
        self._protocols = self._store.protocols

    @classmethod
    def for_reader(cls, address: str) -> PageFolder:
        """Open what a user has named. Credentials are only used for a bucket that refuses strangers."""
        url = page_url(address)
        public = cls(url, anonymous=True)
        if upload_options(public._protocols, SUMMARY):  # it is a bucket
            try:
                public._store.fetch(SUMMARY, 0, 1)
            except FileNotFoundError:
                return public
            except StoreError as error:
                is_refused = isinstance(error.__cause__, PermissionError) or error_code(error.__cause__ or error)
                if not is_refused:
                    raise
                return cls(url)
        return public

    def read(self, name: str) -> bytes | None:
        """Return a file; None if there is none."""
        try:
            return self._store.fetch(name)
        except FileNotFoundError:
            return None

    def write(self, name: str, data: bytes) -> None:
        """Write or replace a file atomically."""
        if options := upload_options(self._protocols, name):
            self._store.upload(name, data, **options)
        else:
            self._store.put(name, data)

    def check_not_foreign(self) -> None:
        """Raise ForeignPageError if writing a page would replace a file that Tessera has not written."""
        marks = {INDEX: UPDATED.encode(), SUMMARY: b"tessera.page/"}
        found = {name: content for name in marks if (content := self.read(name))}
        foreign = [name for name, content in found.items() if marks[name] not in content]
        if not found and b"tessera.page-state/" not in (self.read(STATE) or b""):  # a page's state is written first
            foreign = [name for name in (STATE, NOW, PREVIEW) if self.read(name)]
        if foreign:
            raise ForeignPageError(f"its {foreign[0]} is not Tessera's, and would be lost. Choose an empty folder")
