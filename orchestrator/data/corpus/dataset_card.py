"""Reads from a dataset's card which of its files are the training data, as the `datasets` package does.

A repository often has its documents several times: FineWeb's `sample/` repeats parts of its `data/`.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import yaml

from orchestrator.data.corpus.splits import TRAIN, is_named_held_out

CARD = "README.md"
MAX_BYTES = 2**20
_HEADER = re.compile(rb"(?:\xef\xbb\xbf)?---\s*\n(.*?)\n---", re.DOTALL)


@dataclass(frozen=True)
class TrainFiles:
    """What a card says about the files at hand. All fields are empty if it says nothing."""

    default: list[str] = field(default_factory=list)
    """The paths in the train split of the default configuration."""
    choices: dict[str, list[str]] = field(default_factory=dict)
    """The patterns of each configuration, if there is no default and the files belong to several."""
    other_splits: frozenset[str] = frozenset()
    """The paths that the card has only in other splits than those to train on, if `default` is empty."""


def train_files(card: bytes, paths: Sequence[str]) -> TrainFiles:
    """Return what a card says about these paths, which are sorted."""
    header = _HEADER.match(card)
    if header is None:
        return TrainFiles()
    with suppress(yaml.YAMLError, ValueError, LookupError, TypeError, AttributeError, RecursionError, re.error):
        configs = yaml.safe_load(header[1])["configs"]
        defaults = [config for config in configs if config.get("default") or config.get("config_name") == "default"]
        has_default = len(defaults or configs) == 1
        if has_default and (default := _all_matches(_train_patterns((defaults or configs)[0]), paths)):
            return TrainFiles(sorted(default))
        choices = {}
        for config in configs:
            if patterns := [pattern for pattern in _train_patterns(config) if any(_matches(pattern, paths))]:
                choices[str(config.get("config_name"))] = patterns
        others = _all_matches((pattern for config in configs for pattern in _other_patterns(config)), paths)
        if others:
            others -= _all_matches((pattern for patterns in choices.values() for pattern in patterns), paths)
        has_choice = not has_default and len(set(map(tuple, choices.values()))) > 1
        return TrainFiles(choices=choices if has_choice else {}, other_splits=frozenset(others))
    return TrainFiles()


def _all_matches(patterns: Iterable[str], paths: Sequence[str]) -> set[str]:
    return {path for pattern in patterns for path in _matches(pattern, paths)}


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
    return _splits(config).get("train", [])


def _other_patterns(config: dict[str, Any]) -> Iterator[str]:
    """Without a train split, the splits may be languages or sources. Then only those with held-out names count."""
    splits = _splits(config)
    for split, patterns in splits.items():
        if is_named_held_out(split) or ("train" in splits and not TRAIN.search(split)):
            yield from patterns


def _splits(config: dict[str, Any]) -> dict[str, list[str]]:
    """Return the patterns of each split of a configuration."""
    folder = config.get("data_dir", "").strip("/")
    splits: dict[str, list[str]] = {}
    for entry in _as_list(config.get("data_files", "**" if folder else [])):
        split = "train" if isinstance(entry, str) else str(entry["split"])
        for pattern in _as_list(entry if isinstance(entry, str) else entry["path"]):
            splits.setdefault(split, []).append((f"{folder}/{pattern}" if folder else pattern).removeprefix("./"))
    return splits


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]
