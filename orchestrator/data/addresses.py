"""Tells which addresses of data lead over the network, and turns those of the Hub's pages into `hf://`."""

from __future__ import annotations

import re
from urllib.parse import unquote

from orchestrator.data.config import NAMED_SOURCES

_NETWORK_SCHEMES = re.compile(r"(s3a?|gc?s|az|abfss?|adl|oss|oci|hf|https?|webdav|ftp|(web)?hdfs|lakefs|memory)://")
"""Other protocols of fsspec, such as `zip` and `simplecache`, can open this machine's files."""
_HUB_PAGE = re.compile(
    r"https://(?:huggingface\.co|hf\.co)/datasets/(?P<name>[\w.-]+/[\w.-]+)"
    r"(?:/(?:tree|blob)/(?P<revision>[^/]+)(?P<path>/.*?)?)?/?"
)


def is_off_this_machine(source: str) -> bool:
    """Whether reading a source opens none of the user's files. A URL chained with `::` might, so it does not count."""
    return source in NAMED_SOURCES or (bool(_NETWORK_SCHEMES.match(source)) and "::" not in source)


def as_file_address(source: str) -> str:
    """Return `hf://...` for the page of a dataset, or of a folder or file in it; any other source as it is."""
    page = _HUB_PAGE.fullmatch(source)
    if page is None:
        return source
    revision = "" if page["revision"] in (None, "main") else f"@{page['revision']}"
    return f"hf://datasets/{page['name']}{revision}{unquote(page['path'] or '')}"
