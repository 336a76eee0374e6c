"""Reads from a dataset's card which of its files are the training data, as the `datasets` package does.

A repository often has its documents several times: FineWeb's `sample/` repeats parts of its `data/`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import yaml

CARD = "README.md"
MAX_BYTES = 2**20
_HEADER = re.compile(rb"(?:\xef\xbb\xbf)?---\s*\n(.*?)\n---", re.DOTALL)


def default_files(card: bytes, paths: Sequence[str]) -> list[str]:
    """Return the paths in the train split of the card's default configuration; none if it does not name any."""
    from fsspec.utils import glob_translate

    header = _HEADER.match(card)
    if header is None:
        return []
    with suppress(yaml.YAMLError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
        patterns = _train_patterns(yaml.safe_load(header[1])["configs"])
        wanted = re.compile("|".join(glob_translate(pattern.removeprefix("./")) for pattern in patterns))
        return list(filter(wanted.match, paths)) if patterns else []
    return []


def _train_patterns(configs: list[dict[str, Any]]) -> list[str]:
    defaults = [config for config in configs if config.get("default") or config.get("config_name") == "default"]
    [config] = defaults or configs
    patterns: list[str] = []
    for entry in _as_list(config["data_files"]):
        if isinstance(entry, str):
            patterns.append(entry)
        elif entry["split"] == "train":
            patterns += _as_list(entry["path"])
    folder = config.get("data_dir", "").strip("/")
    return [f"{folder}/{pattern}" if folder else pattern for pattern in patterns]


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
