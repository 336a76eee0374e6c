"""Tells which files of a dataset are of which split (train, validation, test), so that only the first is trained on.

`Selection.of_dataset` asks in two ways: `train_files` reads the dataset's *card*, the README.md whose YAML header lists
configurations and their splits, and `held_out_files` goes by the files' names, whatever their compression.

The card is read as the `datasets` package does. It matters because a repository often has its documents several times:
FineWeb's `sample/` repeats parts of its `data/`.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import yaml

from orchestrator.data.formats.reading import HELD_OUT_SPLITS

TRAIN = re.compile(r"(?<![a-z])train(ing)?(?![a-z])")
_TRAIN_OR_SET = re.compile(r"(?<![a-z])train(ing)?(set)?(?![a-z])")
HELD_OUT = re.compile(rf"(?<![a-z])({'|'.join(HELD_OUT_SPLITS)}|h[eo]ld[_-]?out)(?:set)?(?![a-z])")
COMPRESSED = re.compile(r"(\.(gz|bz2|xz|zstd?|lz4))+$")
ROWS = re.compile(r".*\.(jsonl?|ndjson|jsonlines|csv|tsv|parquet|arrow|wet|warc)(\.\w{2,4})?", re.DOTALL)
"""The names of files that have many documents, in lower case."""
_PLAIN = re.compile(r"[^.]*|.*\.(txt|text|raw|tokens|train|valid|test|dev)(\.\w{2,4})?", re.DOTALL)
_NUMBERS = r"[\d_-]*(of[\d_-]+)?"
_ONLY_SPLIT = re.compile(rf"(?<![^/]){HELD_OUT.pattern}{_NUMBERS}(?P<end>[./])")
"""A part of a path that says nothing but its split, such as `val.jsonl` or `test/`."""
_TRAIN_SPLIT = re.compile(rf"(?<![^/])([^/\s]*[._-])?train(set)?{_NUMBERS}[./]")
"""A part of a path such as `train/` or `wiki_train.txt`, unlike `dog training.txt`."""
_SPLIT_WORD = re.compile(f"{_TRAIN_OR_SET.pattern}|{HELD_OUT.pattern}")
_OUTER_FOLDER = re.compile(rf".*({_SPLIT_WORD.pattern})[^/]*/(?=.*{HELD_OUT.pattern})", re.DOTALL)
"""A folder such as `training_data/`, whose name does not decide because a held-out split is named below it."""
_SPLIT_WITH_JOINT = re.compile(rf"[._-]{HELD_OUT.pattern}|{HELD_OUT.pattern}[._/-]")
_NUMBERED = re.compile(r"\d[^/]*$")
_END_OF_PART = re.compile(rf"{_NUMBERS}[./]")

CARD = "README.md"
MAX_CARD_BYTES = 2**20
_HEADER = re.compile(rb"(?:\xef\xbb\xbf)?---\s*\n(.*?)\n---", re.DOTALL)


def held_out_files(paths: Sequence[str], by_pairs: bool = True) -> set[str]:
    """Return the files of other splits than the one to train on.

    A name alone does not decide: "test of time.txt" is none, even beside "train travel.txt". The other files must show
    that the folder is divided, by `train` in the same place or by being numbered parts. With `by_pairs`, a second
    held-out split in the same place shows it, too.

        files                                           held out      because
        wiki.train.txt, wiki.test.txt                   the second    `train` is in the same place
        en/part-00.jsonl.gz, en/val.jsonl.gz            the second    the other file is a numbered part
        all.jsonl, val.jsonl, test.jsonl                the last two  they are a pair (`by_pairs`)
        notes.txt, test.txt                             none          nothing shows that the folder is divided
    """
    suspects = {path: _plain(path) for path in paths if HELD_OUT.search(path.lower()) and _is_data(_plain(path))}
    if not suspects:
        return set()
    names = sorted(filter(_is_data, map(_plain, paths)))
    held_out = _held_out(names)
    if by_pairs:
        held_out |= _paired_splits(paths)
    for folder in {outer[0] for outer in map(_OUTER_FOLDER.match, suspects.values()) if outer}:
        inside = names[bisect_left(names, folder) : bisect_left(names, f"{folder[:-1]}0")]  # "0" follows the slash
        held_out |= {folder + name for name in _held_out([name.removeprefix(folder) for name in inside])}
    return {path for path, name in suspects.items() if name in held_out}


def is_named_held_out(path: str) -> bool:
    """Whether the last part of a path that names a split names a held-out one."""
    named = [part for part in path.lower().split("/") if _SPLIT_WORD.search(part)]
    return bool(named and HELD_OUT.search(named[-1]))


def is_named_train(path: str) -> bool:
    """Whether a path has a word such as `train` or `trainset`."""
    return bool(_TRAIN_OR_SET.search(path.lower()))


def _paired_splits(paths: Sequence[str]) -> set[str]:
    """Return the files of rows, named as by `_plain`, that have two different held-out splits in the same place.

    A folder such as `test/` counts only if it has nothing but rows, unlike that of a program or of notes. Among
    other files than rows, `test/cases.jsonl` and `dev.json` do not count either, unless they are compressed.
    """
    # `places` maps a name with `*` for its split to (split, the path up to the split's file or folder, name) of each
    # file. `mixed` has those shortened paths that also lead to other files than rows.
    places: dict[str, list[tuple[str, str, str]]] = defaultdict(list)
    mixed = set()
    has_only_rows = all(ROWS.fullmatch(_plain(path)) for path in paths)
    for path in paths:
        name = _plain(path)
        is_published = has_only_rows or name != path.lower() or name.endswith(".parquet")
        for split in HELD_OUT.finditer(name):
            before = name[: split.start()]
            after = name[split.end() :]
            part = name[: split.end()] + after.partition("/")[0]
            if not ROWS.fullmatch(name):
                mixed.add(part)
            elif not _TRAIN_OR_SET.search(part) and (is_published or not ("/" in after or name.endswith(".json"))):
                rest = "" if _END_OF_PART.match(after) else _numberless(after.partition("/")[0])
                places[f"{before}*{rest}"].append((split[1][:3], part, name))  # `val` and `valid` are one split
    held_out: set[str] = set()
    for files in places.values():
        pure = [(split, name) for split, part, name in files if part not in mixed]
        if len({split for split, _ in pure}) > 1:
            held_out.update(name for _, name in pure)
    return held_out


def _held_out(names: Sequence[str]) -> set[str]:
    """Return the held-out ones among the files of data in a folder. The names are those of `_plain`."""
    # Collect what the other files show: the shapes of the names with `train`, the folders that have a train split with
    # a given ending, and the names of numbered parts.
    trained = {_shape(name, _TRAIN_OR_SET) for name in names if _TRAIN_OR_SET.search(name)}
    has_trained_rows = any(map(ROWS.fullmatch, trained))
    divided = {(name[: split.start()], _ending(name)) for name in names for split in _TRAIN_SPLIT.finditer(name)}
    # C4's languages and many downloads have parts without `train` in their names.
    parts = {_numberless(name) for name in names if _is_part(name)}
    above_parts = {part[: start.start()] for part in parts for start in re.finditer("(?<![^/])", part)}

    def is_held_out(name: str) -> bool:
        if _shape(name, HELD_OUT) in trained:
            return True
        if _TRAIN_OR_SET.search(name):
            return False
        split = _ONLY_SPLIT.search(name)
        if not ROWS.fullmatch(name):
            return split is not None and (name[: split.start()], _ending(name)) in divided
        if has_trained_rows or _numberless(_SPLIT_WITH_JOINT.sub("", name)) in parts:
            return True
        if split is None or not parts:
            return False
        return split["end"] == "." or _numberless(name[: split.start()]) in above_parts

    return {name for name in names if HELD_OUT.search(name) and is_held_out(name)}


def _plain(path: str) -> str:
    """Return a path in lower case, and without the endings of compression."""
    return COMPRESSED.sub("", path.lower())


def _is_data(path: str) -> bool:
    name = path.rpartition("/")[2]
    return bool(ROWS.fullmatch(name) or _PLAIN.fullmatch(name))


def _is_part(path: str) -> bool:
    """Whether a path is that of a numbered file of rows, and names no held-out split."""
    return bool(ROWS.fullmatch(path) and _NUMBERED.search(path)) and not HELD_OUT.search(path)


def _ending(path: str) -> str:
    name = path.rpartition("/")[2]
    return name[name.rfind(".") :] if "." in name else ""


def _numberless(path: str) -> str:
    """Replace each number or hash by 0, so that the parts of one split get the same name."""
    return re.sub(r"[0-9a-f]{16}|\d+", "0", path)


def _shape(path: str, split: re.Pattern[str]) -> str:
    """Return a path with `*` for the name of its split, so that the files of different splits can be matched.

    `data/test-1-of-4.parquet` gives `data/*-0-of-0.parquet`. Below a split's folder, only the ending counts:
    `data/test/a.txt` gives `/data/*/.txt`.
    """
    starred = split.sub("*", path)
    folder, star, rest = f"/{starred}".partition("/*/")
    return f"{folder}/*/{_ending(rest)}" if star else _numberless(starred)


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
    """Yield the file patterns of the splits that are not for training.

    Without a train split, the splits may be languages or sources. Then only those with held-out names count.
    """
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
