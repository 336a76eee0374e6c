"""Recognises the files of a dataset's test and validation splits by their names, whatever their compression."""

from __future__ import annotations

import re
from collections.abc import Sequence

HELD_OUT_SPLITS = ("test", "testing", "validation", "valid", "val", "dev", "eval", "evaluation")
"""The held-out splits, as the Hugging Face Hub names them."""
TRAIN = re.compile(r"(?<![a-z])train(ing)?(?![a-z])")
HELD_OUT = re.compile(rf"(?<![a-z])({'|'.join(HELD_OUT_SPLITS)}|h[eo]ld[_-]?out)(?![a-z])")
COMPRESSED = re.compile(r"(\.(gz|bz2|xz|zstd?|lz4))+$")
ROWS = re.compile(r".*\.(jsonl?|ndjson|jsonlines|csv|tsv|parquet|arrow|wet|warc)(\.\w{2,4})?", re.DOTALL)
"""The names of files that have many documents, in lower case."""

_PLAIN = re.compile(r"[^.]*|.*\.(txt|text|raw|tokens|train|valid|test|dev)(\.\w{2,4})?", re.DOTALL)
_ONLY_SPLIT = re.compile(rf"{HELD_OUT.pattern}[\d_-]*(of[\d_-]+)?[./]")
"""The beginning of a path that says nothing but its split, such as `val.jsonl` or `test/`."""
_SPLIT_WITH_JOINT = re.compile(rf"[._-]{HELD_OUT.pattern}|{HELD_OUT.pattern}[._/-]")
_NUMBERED = re.compile(r"\d\d[^/]*$")


def held_out_files(paths: Sequence[str]) -> set[str]:
    """Return the files of other splits than the one to train on.

    A name alone does not decide: "test of time.txt" is none, even beside "train travel.txt". The other files must show
    that the folder is divided, by `train` in the same place or by being numbered parts.
    """
    suspects = {path: _plain(path) for path in paths if HELD_OUT.search(path.lower()) and _is_data(_plain(path))}
    if not suspects:
        return set()
    names = [name for name in map(_plain, paths) if _is_data(name)]
    trained = {_shape(name, TRAIN) for name in names if TRAIN.search(name)}
    endings = set(map(_ending, trained))
    has_trained_rows = any(map(ROWS.fullmatch, trained))
    # C4's languages and many downloads have parts without `train` in their names.
    parts = {_numberless(name) for name in names if _is_part(name)}

    def is_held_out(name: str) -> bool:
        if _shape(name, HELD_OUT) in trained:
            return True
        if TRAIN.search(name):
            return False
        if not ROWS.fullmatch(name):
            return bool(_ONLY_SPLIT.match(name)) and _ending(name) in endings
        is_beside_parts = bool(parts and _ONLY_SPLIT.match(name))
        return has_trained_rows or is_beside_parts or _numberless(_SPLIT_WITH_JOINT.sub("", name)) in parts

    return {path for path, name in suspects.items() if is_held_out(name)}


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
