"""Keeps a copy of a run's token ids outside the cache, so that the run can go on if its sources change or vanish.

    <name>.tokens, <name>.json    as in the cache, for each source; `kept_name` is the name
    validation.json               the rows that are validated on, if they are those of an earlier training

`data.kept_tokens` names the folder. Token shards and `.bin` files are not copied: they are made to stay as they are.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
from pydantic import TypeAdapter

from checkpoint.storage.atomic_file import atomic_write
from orchestrator.data.config import DataConfig
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import corpus_fingerprint
from orchestrator.data.rows.documents import TokenRow
from orchestrator.data.tokens import id_store
from orchestrator.data.tokens.tokenised import Tokenised, cache_folder, key_without_copies, load_tokenised

VALIDATION = "validation.json"


def kept_name(config: DataConfig) -> str:
    """Return the name of the files of one source."""
    return digest("kept", config.source)


def find_kept(config: DataConfig) -> Tokenised | None:
    """Return the kept ids of one source, or None if there are none. Raises DataError if they are damaged."""
    return _load(config, kept_name(config))


def kept_without_copies(whole: Tokenised, config: DataConfig) -> Tokenised | None:
    """Return the kept ids of the corpus that has only the first one of equal documents, or None if there are none."""
    kept = _load(config, key_without_copies(whole.key))
    return None if kept is None else replace(kept, notes=whole.notes)


def _load(config: DataConfig, key: str) -> Tokenised | None:
    if not config.kept_tokens:
        return None
    try:
        return load_tokenised(Path(config.kept_tokens), key)
    except id_store.CacheMissError as miss:
        if miss.damaged:
            raise DataError(f"the kept tokens of data.source '{config.source}' are damaged: {miss}.") from None
        return None


def keep_ids(corpus: Tokenised, config: DataConfig, folder: Path) -> None:
    """Copy the cached ids of one source into a folder. Ids that are not from the cache are skipped. Raises OSError."""
    name = kept_name(config)
    for cached, kept in ((corpus.key, name), (key_without_copies(corpus.key), key_without_copies(name))):
        for source, target in zip(
            id_store.paths(cache_folder(config), cached), id_store.paths(folder, kept), strict=True
        ):
            if corpus.key and source.exists() and not target.exists():
                _link_or_copy(source, target)


def keep_rows(rows: Sequence[id_store.Tokens], like: Tokenised, config: DataConfig) -> None:
    """Store these rows as the ids of a source in `config.kept_tokens`, with the tokenizer of `like`. Raises OSError."""
    ids = np.concatenate(rows).astype("<i4")
    # For each row: its length, and the position of its first counted token after the very first.
    index = np.array([(len(row), 1 + (row[1:] >= 0).argmax()) for row in rows], "<i4")
    folder = Path(config.kept_tokens)
    path, _ = id_store.paths(folder, kept_name(config))
    with atomic_write(path) as file:
        file.write(ids.tobytes() + index.tobytes())
    content = digest(ids.tobytes(), index.tobytes())
    record = replace(
        like.record,
        tokens=len(ids),
        documents=len(rows),
        bytes=like.record.bytes * len(ids) // like.record.tokens,
        dtype="<i4",
        fingerprint=corpus_fingerprint(content, digest(content)),
        check=id_store.file_check(path),
        conversations=True,
        repeats=0,
        copies=0,
        columns=[],
        token_columns=[],
    )
    id_store.save_record(folder, kept_name(config), record)


def _link_or_copy(source: Path, target: Path) -> None:
    """Hard-link a file, or else copy it. A link is safe, since the cache replaces its files and never edits them."""
    try:
        os.link(source, target)
    except OSError:
        with source.open("rb") as file, atomic_write(target) as copy:
            shutil.copyfileobj(file, copy)


@dataclass(frozen=True)
class ValidationSet:
    """The samples on which a training run has validated, so that later training runs can be compared with it."""

    rows: list[list[int]]
    """Token ids, with `~id` where a token does not count. They have no padding."""
    held_out: list[tuple[int, int, str]]
    """The `Passage` of each held-out text. Later data may have it too, and must not train on it."""
    values: list[dict[str, list[Any]]] = field(default_factory=list)
    """For each row, what each column has for each of its tokens. It is empty if the loss has asked for none."""

    @cached_property
    def name(self) -> str:
        """A hash of the rows."""
        return digest(json.dumps([self.rows, self.values] if self.values else self.rows))[:12]

    def sample(self, number: int, seq_len: int) -> id_store.Tokens:
        """Return a row with shape [T + 1]. After the last row, no token counts."""
        row = np.full(seq_len + 1, ~0, np.int32)  # padding: id 0, which does not count
        if number < len(self.rows):
            ids = self.rows[number][: seq_len + 1]
            row[: len(ids)] = ids
        return row

    def rows_in(self, number: int) -> list[TokenRow]:
        """Return the row of a sample with its columns; none after the last one."""
        if number >= len(self.rows):
            return []
        values = {name: np.array(numbers) for name, numbers in self.values[number].items()} if self.values else {}
        return [TokenRow(np.array(self.rows[number], np.int32), f"{VALIDATION}, row {number + 1}", values)]

    def save(self, folder: Path) -> None:
        """Write the set into a folder. Raises OSError."""
        with atomic_write(folder / VALIDATION) as file:
            file.write(TypeAdapter(ValidationSet).dump_json(self, exclude_defaults=True))

    @staticmethod
    def load(folder: Path) -> ValidationSet | None:
        """Return the set that a folder has, or None. Raises DataError if it is damaged."""
        try:
            return TypeAdapter(ValidationSet).validate_json((folder / VALIDATION).read_bytes())
        except FileNotFoundError:
            return None
        except OSError, ValueError:
            raise DataError(f"{folder / VALIDATION} is damaged. Restore it from a backup.") from None
