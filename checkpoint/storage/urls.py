"""Tells URLs from paths of this machine, and opens both with fsspec.

Settings name a folder by a path or by any URL of fsspec, also a chained one such as `simplecache::s3://...`.
`open_place` returns the file system for either, and `canonical_url` lets callers compare two spellings.
"""

from __future__ import annotations

import os
from typing import Any

from checkpoint.storage.s3 import SCHEMES, client_options
from checkpoint.storage.s3_keys import renew_key
from checkpoint.storage.written_paths import file_url_path

_WITHOUT_CREDENTIALS: dict[str, dict[str, Any]] = {
    **{scheme: {"anon": True} for scheme in ("s3", "s3a", "az", "abfs")},
    **{scheme: {"token": "anon"} for scheme in ("gs", "gcs")},
    "hf": {"token": False},
}
_SAME_SCHEMES = {"s3a": "s3", "gcs": "gs", "az": "abfs"}
OBJECT_STORES = frozenset({"s3", "s3a", "gs", "gcs", "az", "abfs", "abfss", "oss", "oci", "cos", "tos", "memory"})
"""The protocols whose files appear whole or not at all, and need no folders."""


def local_path(text: str) -> str | None:
    """Return the path that a text such as `~/x` or `file:///x` names on this machine; None for any other URL.

    As in fsspec, `simplecache::/x` is a URL. Any other `::` is part of a name.
    """
    import fsspec

    path = file_url_path(text)
    first, chained, _ = path.partition("::")
    return None if "://" in path or (chained and first in fsspec.available_protocols()) else os.path.expanduser(path)


def writes_atomically(text: str) -> bool:
    """Whether a path or URL is a folder of this machine or in an object store, where no reader finds half a file."""
    scheme = text.partition("://")[0]
    return local_path(text) is not None or (scheme in {*OBJECT_STORES, "local"} and "::" not in text)


def open_place(text: str) -> tuple[Any, str]:
    """Return the fsspec file system of a path or URL, and the absolute path in it. Raises what fsspec raises."""
    import fsspec  # not a submodule: two threads that enter the package by different modules find it half imported

    if (path := local_path(text)) is not None:
        return fsspec.filesystem("file"), os.path.abspath(path)
    options = client_options() if text.startswith(SCHEMES) else _proxy_options(text)
    place: tuple[Any, str] = fsspec.core.url_to_fs(text, **options)
    if text.startswith(SCHEMES):
        renew_key(place[0])
    return place


def _proxy_options(text: str) -> dict[str, Any]:
    """Return the fsspec options that let an HTTP URL use the environment's proxy.

    Unlike most clients, aiohttp reads `http_proxy` and `no_proxy` only if it is told to.
    """
    from urllib.request import getproxies

    is_chained = "::" in text.partition("/")[0]  # such as simplecache::https://host/file
    scheme = text.split("::")[1].partition(":")[0] if is_chained else text.partition("://")[0]
    if scheme not in ("http", "https") or not getproxies().keys() & {"http", "https"}:
        return {}
    options = {"client_kwargs": {"trust_env": True}}
    return options if text.startswith(scheme) else {scheme: options}


def open_public_place(text: str) -> tuple[Any, str]:
    """Return the file system and the path of a URL for requests without credentials, as a stranger would make them.

    No credentials are looked for.
    """
    import fsspec

    scheme = text.partition("://")[0]
    if scheme not in _WITHOUT_CREDENTIALS:
        return open_place(text)
    options = _WITHOUT_CREDENTIALS[scheme] | (client_options() if text.startswith(SCHEMES) else {})
    place: tuple[Any, str] = fsspec.core.url_to_fs(text, **options)
    return place


def canonical_url(text: str) -> str:
    """Return one spelling for all paths and URLs of a folder. It needs no network."""
    if not text:
        return text
    if (path := local_path(text)) is not None:
        return os.path.realpath(path)
    scheme, separator, path = text.partition("://")
    if not separator or "::" in text:
        return text.rstrip("/")
    if scheme == "local":
        return os.path.realpath(path)
    return f"{_SAME_SCHEMES.get(scheme, scheme)}://{path.strip('/')}"


def is_same_folder(one: str, other: str) -> bool:
    """Whether two paths or URLs name the same folder, which need not exist."""
    if canonical_url(one) == canonical_url(other):
        return True
    try:  # a file system may be mounted twice
        return os.path.samefile(canonical_url(one), canonical_url(other))
    except OSError:
        return False
