"""Recognises the files of a dataset's test and validation splits by their names, whatever their compression."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Sequence

HELD_OUT_SPLITS = ("test", "testing", "validation", "valid", "val", "dev", "eval", "evaluation")
"""The held-out splits, as the Hugging Face Hub names them."""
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


def held_out_files(paths: Sequence[str], by_pairs: bool = True) -> set[str]:
    """Return the files of other splits than the one to train on.

    A name alone does not decide: "test of time.txt" is none, even beside "train travel.txt". The other files must show
    that the folder is divided, by `train` in the same place or by being numbered parts. With `by_pairs`, a second
    held-out split in the same place shows it, too.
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
    trained = {_shape(name, _TRAIN_OR_SET) for name in names if _TRAIN_OR_SET.search(name)}
    has_trained_rows = any(map(ROWS.fullmatch, trained))
    divided = {(name[: found.start()], _ending(name)) for name in names for found in _TRAIN_SPLIT.finditer(name)}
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
    return COMPRESSED.sub("", path.lower())


def _is_data(path: str) -> bool:
    name = path.rpartition("/")[2]
    return bool(ROWS.fullmatch(name) or _PLAIN.fullmatch(name))


def _is_part(path: str) -> bool:
    return bool(ROWS.fullmatch(path) and _NUMBERED.search(path)) and not HELD_OUT.search(path)


def _ending(path: str) -> str:
    name = path.rpartition("/")[2]
    return name[name.rfind(".") :] if "." in name else ""


def _numberless(path: str) -> str:
    return re.sub(r"[0-9a-f]{16}|\d+", "0", path)


def _shape(path: str, split: re.Pattern[str]) -> str:
    """Return what the files of all splits have in common: `data/*-0-of-0.parquet`, or `data/*/.txt`."""
    starred = split.sub("*", path)
    folder, found, rest = f"/{starred}".partition("/*/")
    return f"{folder}/*/{_ending(rest)}" if found else _numberless(starred)
