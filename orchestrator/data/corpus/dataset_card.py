"""Reads from a dataset's card which of its files are the training data, as the `datasets` package does.

A repository often has its documents several times: FineWeb's `sample/` repeats parts of its `data/`.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import yaml

CARD = "README.md"
MAX_BYTES = 2**20
_HEADER = re.compile(rb"(?:\xef\xbb\xbf)?---\s*\n(.*?)\n---", re.DOTALL)


@dataclass(frozen=True)
class TrainFiles:
    """What a card says about the files at hand. Both fields are empty if it says nothing."""

    default: list[str] = field(default_factory=list)
    """The paths in the train split of the default configuration."""
    choices: dict[str, list[str]] = field(default_factory=dict)
    """The patterns of each configuration, if there is no default and the files belong to several."""


def train_files(card: bytes, paths: Sequence[str]) -> TrainFiles:
    """Return what a card says about these paths, which are sorted."""
    header = _HEADER.match(card)
    if header is None:
        return TrainFiles()
    with suppress(yaml.YAMLError, ValueError, LookupError, TypeError, AttributeError, RecursionError, re.error):
        configs = yaml.safe_load(header[1])["configs"]
        defaults = [config for config in configs if config.get("default") or config.get("config_name") == "default"]
        if len(defaults or configs) == 1:
            patterns = _train_patterns((defaults or configs)[0])
            return TrainFiles(sorted({path for pattern in patterns for path in _matches(pattern, paths)}))
        choices = {}
        for config in configs:
            if patterns := [pattern for pattern in _train_patterns(config) if any(_matches(pattern, paths))]:
                choices[str(config["config_name"])] = patterns
        if len(set(map(tuple, choices.values()))) > 1:
            return TrainFiles(choices=choices)
    return TrainFiles()


def _matches(pattern: str, paths: Sequence[str]) -> Iterator[str]:
    """Yield the paths that match. Only those with the pattern's beginning are tried, as a card may have thousands."""
    from fsspec.utils import glob_translate

    wanted = re.compile(glob_translate(pattern))
    beginning = re.split(r"[*?\[]", pattern)[0]
    for place in range(bisect_left(paths, beginning), len(paths)):
        if not paths[place].startswith(beginning):
            return
        if wanted.match(paths[place]):
            yield paths[place]


def _train_patterns(config: dict[str, Any]) -> list[str]:
    folder = config.get("data_dir", "").strip("/")
    patterns: list[str] = []
    for entry in _as_list(config.get("data_files", "**" if folder else [])):
        if isinstance(entry, str):
            patterns.append(entry)
        elif entry["split"] == "train":
            patterns += _as_list(entry["path"])
    return [(f"{folder}/{pattern}" if folder else pattern).removeprefix("./") for pattern in patterns]


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
