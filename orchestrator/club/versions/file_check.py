"""Reads a member's file with the club's tokenizer, and shows what the model would get of it."""

from __future__ import annotations

import contextlib
import json
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from itertools import chain, islice
from pathlib import Path

from rich.console import Console

from orchestrator.artifacts.export.sample_display import show_samples
from orchestrator.artifacts.saved.saved_tokenizer import stored_tokenizer
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.start import printable
from orchestrator.club.versions.contributions import MAX_BYTES, MAX_WAITING, Contribution, Contributions, State
from orchestrator.club.versions.lengths import fixed_length
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.files import TextFiles
from orchestrator.data.errors import DataError
from orchestrator.data.formats.formats import ARTICLES, MAILBOX, MESSENGER, PDF, POSTS, WHATSAPP, WORD
from orchestrator.data.formats.reading import Reading
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.rows.conversation_shapes import IS_PREFERENCE, PAIR_FIELD
from orchestrator.data.rows.documents import Conversation, Document
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.tokens.id_store import Tokens
from orchestrator.environment.output.console import PlainConsole
from orchestrator.migrations.stored_settings import completed
from orchestrator.run.preparation.data_summary import file_lines, reading_lines
from orchestrator.telemetry.format.text import size
from sharding.train_config import TrainConfig

CHAT_TOKENS = 4096
"""Unless the host has set a length, a file is checked with this one, since a later version's rows follow its data."""

_REWRITTEN = frozenset(kind.name for kind in (MESSENGER, WHATSAPP, PDF, WORD, MAILBOX, ARTICLES, POSTS))


def check_file(club: ClubFolder, path: Path, field: str, samples: int, console: Console) -> str:
    """Print what `tessera data` would, and return the field that the file is read with. Raises ValueError, OSError."""
    with _as_sent(path, field, console) as sent, _private_cache() as cache:
        if sent == path and _has_pairs(club, path, field, cache):
            field = PAIR_FIELD
        _show(club, sent, sent.name, field if sent == path else "text", samples, console, cache)
    return field


def offer_file(club: ClubFolder, path: Path, field: str) -> Contribution:
    """Offer a file, with the field that `check_file` has returned. Raises ValueError, OSError."""
    known = Contributions(club)
    with _as_sent(path, field, PlainConsole(quiet=True)) as sent:
        one = known.offer(sent, field if sent == path else "text", path.name)
    if known.is_host:  # her own needs no verdict
        known.decide(one, is_accepted=True)
    return one


@contextlib.contextmanager
def _as_sent(path: Path, field: str, console: Console) -> Iterator[Path]:
    """Yield the file that is sent. Of an export or a document, that has only what is learned."""
    if not path.is_file():
        raise ConfigError(
            f"{path} is no file. Name one file of text, JSON, CSV or Parquet, a document, or the export of a chat."
        )
    with tempfile.TemporaryDirectory() as folder:
        sent = Path(folder, "rows.jsonl")
        notes = Notes()
        try:
            is_rewritten = write_portable(path, field, sent, notes)
        except DataError as error:
            raise DataError(_with_flags(str(error))) from None
        if is_rewritten:
            for line in reading_lines(notes, path.name, 0):
                _say(console, _with_flags(line))
            _say(console, f"Only the text to learn from is sent, and nothing else of {path.name}.")
            if notes.total(Topic.EXPORTED):
                _say(console, "That is all these chats, with whatever you have told the assistant about other people.")
        else:
            sent = path
        if (length := sent.stat().st_size) > MAX_BYTES:
            has = f"{path} has {size(length)}{' of text' * is_rewritten}, and a file may have {size(MAX_BYTES)}"
            raise ConfigError(f"{has}. {'Divide' if is_rewritten else 'Compress or divide'} it.")
        yield sent


def _with_flags(message: str) -> str:
    return message.replace("set data.field=", "add --field ").replace("data.field=", "--field ")


def _say(console: Console, line: str) -> None:
    console.print(printable(line))


def show_contribution(
    club: ClubFolder, known: Contributions, one: Contribution, samples: int, console: Console
) -> None:
    """Print a summary and samples of a file that has arrived. Raises ValueError, OSError."""
    if one.state is State.WITHDRAWN:
        raise ConfigError(f"{one.person} has withdrawn {one.file}.")
    if (path := known.path(one)) is None and one.state is not State.DECLINED:
        when = "while both machines are on"
        if known.is_queued(one):
            when = f"once the host has decided on others: only {MAX_WAITING} files of one person are fetched at a time"
        raise ConfigError(f"Only {known.arrived(one):.0%} of {one.file} is here. It comes {when}.")
    if path is not None:  # a declined one was deleted, and is fetched again
        with _private_cache() as cache:
            _show(club, path, one.file, one.field, samples, console, cache)


def _has_pairs(club: ClubFolder, path: Path, field: str, cache: str) -> bool:
    """Raises ValueError for a file that begins with a pair, but cannot be read as pairs."""
    try:
        return bool(OpenTokens(*_settings(club, path, PAIR_FIELD, cache))().description.train_windows)
    except ValueError as as_pairs:
        try:
            OpenTokens(*_settings(club, path, field, cache)).corpora(lambda: None)
        except ValueError as as_text:  # any other error is raised when the file is shown
            if IS_PREFERENCE in str(as_text):
                raise as_pairs from None
        return False


def _settings(club: ClubFolder, path: Path, field: str, cache: str) -> tuple[DataConfig, TrainConfig]:
    hashed = club.notice.data.tokenizer_hash
    train = TrainConfig(seq_len=completed(club.notice.settings)["train.seq_len"], validate_every=0)
    if field == PAIR_FIELD:
        train = replace(train, objective="dpo", seq_len=_chat_length(club, train))
    data = DataConfig(str(path), field, stored_tokenizer(club.url, hashed), holdout=0.0, tokenizer_hash=hashed)
    return replace(data, cache=cache), train


def _chat_length(club: ClubFolder, train: TrainConfig) -> int:
    return fixed_length(club) or max(train.seq_len, CHAT_TOKENS)


def _private_cache() -> tempfile.TemporaryDirectory[str]:
    """The usual cache would keep the tokens of a file that is never sent, or is withdrawn."""
    return tempfile.TemporaryDirectory(prefix="tessera-check-")


def _show(club: ClubFolder, path: Path, name: str, field: str, samples: int, console: Console, cache: str) -> None:
    data, train = _settings(club, path, field, cache)
    if OpenTokens(data, train).corpora(lambda: None)[0].index is not None:
        train = replace(train, seq_len=_chat_length(club, train))
    tokens = OpenTokens(data, train)()
    found = tokens.description
    for line in file_lines(found, replace(RunConfig(), data=data, train=train), name):
        _say(console, line)
    show_samples(tokens, range(min(samples * (1 + found.has_pairs), found.train_windows)), console)


def conversation_index(club: ClubFolder, path: Path, field: str) -> Tokens | None:
    """Return a file's `Tokenised.index` with the club's tokenizer; None for plain text. Raises ValueError, OSError."""
    with _private_cache() as cache:
        index = OpenTokens(*_settings(club, path, field, cache)).corpora(lambda: None)[0].index
        return None if index is None else index.copy()


# Writes what is learned of an export or a document as ordinary rows, for sending it to other people.
#
# Such a file has much that must stay at home: the account, phone numbers, pictures, comments and other branches. The
# rows also need no further library, and no file of ratings beside them.


def write_portable(source: Path, field: str, target: Path, notes: Notes) -> bool:
    """Write the rows of a file as JSON Lines, and return True; or return False for an ordinary file.

    `notes` receives what the rows lack. Raises DataError and OSError.
    """
    documents: Iterator[Document] = iter(TextFiles(str(source), field, Reading(notes=notes)))
    try:
        first = list(islice(documents, 1))
    except DataError:
        if _is_rewritten(notes):
            raise
        return False  # it may have pairs; if not, its own check says what is wrong
    if not (first and _is_rewritten(notes)):
        return False
    with target.open("w", encoding="utf-8") as file:
        file.writelines(json.dumps(_row(one), ensure_ascii=False) + "\n" for one in chain(first, documents))
    return True


def _is_rewritten(notes: Notes) -> bool:
    is_export = bool(notes.total(Topic.EXPORTED) or notes.total(Topic.OF_EXPORT))
    return is_export or any(kind in _REWRITTEN for kind, _, _ in notes.of(Topic.TAKEN))


def _row(document: Document) -> dict[str, object]:
    if not isinstance(document, Conversation):
        return {"text": bytes(document).decode("utf-8", "replace")}
    turns = [
        turn | {"weight": 0} if turn["role"] == "assistant" and number not in document.answers else turn
        for number, turn in enumerate(document.messages)
    ]
    return {"messages": turns}
