"""What a club's versions have learned, row by row, so that the next one can replay it without its files.

`training.data/learned/v2.npz` has the rows that were new in version 2, each with the name of its source. A successor
lacks these files. She has the members' accepted files, which she learns as new ones.
"""

from __future__ import annotations

import contextlib
import re
import zipfile
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path

import numpy as np

from actors.interface.counted_tokens import plain_ids
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.formats.versions import Source, Version, version_of
from orchestrator.club.versions.version_data import DATA, kept_settings
from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import DataConfig, MixedSource
from orchestrator.data.stored.kept_tokens import keep_rows
from orchestrator.data.stored.opening import open_ids
from orchestrator.data.tokens.id_store import Tokens
from orchestrator.data.tokens.tokenised import Tokenised
from orchestrator.lessons.rows import answer_of, answer_start, fits_a_lesson, is_text, rows_of

FOLDER = "learned"
REPLAY = "earlier-versions"
"""Stands for the kept rows in `data.replay`."""

MAX_WORDINGS = 20
MIN_ANSWER_TOKENS = 5
"""A shorter answer, or one with more questions, may well belong to unrelated ones, as `Yes.` does."""
_WORDS = re.compile(r"\w+|[-+*/=<>^%$#&@]")


@dataclass(frozen=True)
class _SourceRows:
    name: str
    """The code of a member's file, or the place of one of the host's."""
    is_contributed: bool
    rows: list[Tokens]


def remember_rows(data: DataConfig, sources: Sequence[Source], folder: Path, number: int) -> None:
    """Store the rows of a version that learns all of these data. Raises OSError, DataError."""
    if fits_a_lesson([open_ids(one) for one, _ in data.sources()]):
        _save(_given(data, sources), folder, number)


def without_replay(config: RunConfig, folder: Path, number: int) -> None:
    """Prepare a version that is no lesson. Its rows are read when they are first replayed. Raises OSError."""
    _path(folder, number).unlink(missing_ok=True)  # an attempt that has never begun may have left it
    if config.train.has_pairs:  # half of its rows are rejected answers
        _save([], folder, number)


def with_replay(
    config: RunConfig, versions: Sequence[Version], folder: Path, kept: Path, say: Callable[[str], None]
) -> RunConfig:
    """Return the config whose sources have only their new rows, and which replays what its ancestors have learned.

    A member's file is replayed only while it is among the sources of the new version, so not after a withdrawal.
    Raises OSError, DataError.

    Args:
        config: of a lesson, as `with_contributions` has returned it.
        versions: the club's. The last is the new one, with its sources.
        folder: the host's.
        kept: the new version's folder for its tokens.
        say: gets what was replaced.
    """
    data = config.data
    version = versions[-1]
    like = open_ids(data.sources()[0][0])
    assert isinstance(like, Tokenised)
    given = _given(data, version.sources)
    accepted = {one.name for one in given if one.is_contributed}
    before = [one for ancestor in _ancestors(versions) for one in _learned(ancestor, folder, accepted, say)]
    if data.replay:
        before.insert(0, _SourceRows(data.replay, False, rows_of(open_ids(data.lesson_sources()[-1]))))
    knowledge = Knowledge(like.tokenizer.decode)
    for one in before:
        knowledge.add(one.name, one.rows, insists=True)
    known = {one.name for one in before}
    for one, (source, _) in zip(given, data.sources(), strict=True):
        if count := knowledge.add(one.name, one.rows, insists=one.is_contributed and one.name not in known):
            say(f"{Path(source.source).name} replaces the answer of {count:,} earlier example{'s' * (count > 1)}.")
    holding = knowledge.by_source()
    new = holding[len(before) :]
    earlier = [row for rows in holding[: len(before)] for row in rows]
    brought = zip(given, knowledge.brought[len(before) :], strict=True)
    _save([replace(one, rows=rows) for one, rows in brought if rows or one.name not in known], folder, version.number)
    if not any(new):  # the host has asked to train on with the same data
        holds = {row.tobytes() for row in earlier}
        new = [[row for row in one.rows if row.tobytes() in holds] for one in given]
        new = new if any(new) else [one.rows for one in given]
    mix = []
    data = replace(data, kept_tokens=str(kept))
    for rows, whole, (source, _) in zip(new, given, data.sources(), strict=True):
        if rows and len(rows) < len(whole.rows):
            corpus = open_ids(source)
            assert isinstance(corpus, Tokenised)
            keep_rows(rows, corpus, source)
        mix += [MixedSource(source.source, field=source.field)] * bool(rows)
    if earlier:
        keep_rows(earlier, like, replace(data, source=REPLAY))
    return replace(config, data=replace(data, source=DataConfig.source, mix=mix, replay=REPLAY * bool(earlier)))


def _given(data: DataConfig, sources: Sequence[Source]) -> list[_SourceRows]:
    """The members' files come last in the mix."""
    parts = [one for one, _ in data.sources()]
    codes = [one.code for one in sources if one.code]
    codes = [""] * (len(parts) - len(codes)) + codes
    named = zip(parts, codes, strict=True)
    return [_SourceRows(code or one.source, bool(code), rows_of(open_ids(one))) for one, code in named]


def forget_rows(version: Version, folder: Path, accepted: Collection[str]) -> None:
    """Keep of a version's rows only the host's, and those of the files with these codes. Raises OSError."""
    _learned(version, folder, accepted, lambda line: None)


def _ancestors(versions: Sequence[Version]) -> Iterator[Version]:
    """Yield those of the last version, the oldest first."""
    line = [versions[-1]]
    while (parent := version_of(versions, line[-1].parent)) is not None:
        line.append(parent)
    return reversed(line[1:])


def _path(folder: Path, number: int) -> Path:
    return folder / DATA / FOLDER / f"v{number}.npz"


def _save(sources: Sequence[_SourceRows], folder: Path, number: int) -> None:
    rows = [row for one in sources for row in one.rows]
    _path(folder, number).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with atomic_write(_path(folder, number)) as file:
        np.savez_compressed(
            file,
            names=np.array([one.name for one in sources], str),
            are_contributed=np.array([one.is_contributed for one in sources], bool),
            counts=np.array([len(one.rows) for one in sources], np.int64),
            lengths=np.array(list(map(len, rows)), np.int64),
            ids=np.concatenate([np.empty(0, np.int32), *rows]),
        )


def _learned(
    version: Version, folder: Path, accepted: Collection[str], say: Callable[[str], None]
) -> list[_SourceRows]:
    """Return the rows of an ancestor. Those of members' files that are no longer `accepted` are deleted."""
    path = _path(folder, version.number)
    if version.validation.startswith("pairs"):
        return []
    if not path.exists() and (data := kept_settings(folder, version.number)) is not None:  # it was no lesson
        with contextlib.suppress(ValueError):  # its tokens are damaged, which is said below
            remember_rows(data, version.sources, folder, version.number)
    try:
        with path.open("rb") as file, np.load(file) as stored:
            rows = iter(np.split(stored["ids"], np.cumsum(stored["lengths"])))
            sources = zip(stored["names"], stored["are_contributed"], stored["counts"], strict=True)
            found = [_SourceRows(str(name), bool(of), list(islice(rows, count))) for name, of, count in sources]
    except OSError, ValueError, KeyError, EOFError, zipfile.BadZipFile:
        say(f"This machine has no copy of the host's data of version {version.number}, so they are not replayed.")
        return []
    staying = [one for one in found if not one.is_contributed or one.name in accepted]
    if len(staying) < len(found):
        _save(staying, folder, version.number)
    return staying


# Decides which rows of a model's sources still hold: a newer answer to a question replaces the older one.


@dataclass(frozen=True)
class _Row:
    ids: Tokens
    source: int


class Knowledge:
    """Takes sources from the oldest to the newest.

    Questions are equal if they differ only in case, spaces and punctuation. With a replaced row go the other wordings
    of its answer. One source may have several answers to a question.

    Args:
        decode: returns the text of token ids.
    """

    def __init__(self, decode: Callable[[Sequence[int]], str]) -> None:
        self._decode = decode
        self._rows: dict[bytes, _Row] = {}
        self._by_question: dict[str, list[bytes]] = defaultdict(list)
        self._by_answer: dict[bytes, list[bytes]] = defaultdict(list)
        self._replaced_by: dict[bytes, tuple[str, bytes]] = {}
        """The source and the row that have replaced a row."""
        self.brought: list[list[Tokens]] = []
        """The rows that each source has added, also if they were replaced later. These alone give the same result."""

    def add(self, name: str, rows: Sequence[Tokens], *, insists: bool = False) -> int:
        """Take the next source, and return how many rows it has replaced.

        A file that is named again still has the rows that others have corrected since. So those stay replaced, unless
        it `insists`, as a new correction does, or has replaced them itself and no longer has that newer answer.
        """
        given = {row.tobytes(): row for row in rows}
        fresh = {key: row for key, row in given.items() if key not in self._rows}
        questions = {key: self._question(row) for key, row in fresh.items()}
        for key in fresh.keys() & self._replaced_by.keys():
            source, newer = self._replaced_by[key]
            if not insists and (source != name or newer in given):
                del fresh[key]
        outdated = {old: key for key, row in fresh.items() for old in self._contradicted(questions[key], row)}
        for old, key in outdated.items():
            del self._rows[old]
            self._replaced_by[old] = name, key
        for key, row in fresh.items():
            self._rows[key] = _Row(row, len(self.brought))
            self._by_question[questions[key]].append(key)
            self._by_answer[answer_of(row)].append(key)
        self.brought.append(list(fresh.values()))
        return len(outdated)

    def by_source(self) -> list[list[Tokens]]:
        """Return the rows that hold, each under the source that has brought it."""
        found: list[list[Tokens]] = [[] for _ in self.brought]
        for row in self._rows.values():
            found[row.source].append(row.ids)
        return found

    def _question(self, row: Tokens) -> str:
        return " ".join(_WORDS.findall(self._decode(plain_ids(row[: answer_start(row)]).tolist()).casefold()))

    def _contradicted(self, question: str, row: Tokens) -> list[bytes]:
        found = []
        for key in () if is_text(row) else self._by_question.get(question, ()):
            if (old := self._rows.get(key)) is not None and (answer := answer_of(old.ids)) != answer_of(row):
                wordings = self._by_answer[answer]
                is_fact = len(wordings) <= MAX_WORDINGS and len(old.ids) - answer_start(old.ids) >= MIN_ANSWER_TOKENS
                found += [one for one in wordings if one in self._rows] if is_fact else [key]
        return found
