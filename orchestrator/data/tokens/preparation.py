"""Prepares the documents of a corpus for encoding. `documents_of` applies three steps, lazily.

1. Rows that a chat template has written already are recognised, so that their special tokens are read as such.
2. End-of-text marks end a document, so a file with marks gives the same tokens as one row for each.
3. Copies of the documents of `data.left_out` are left out.

A *written* row is a text that already has the template's markup, such as `<|im_start|>user`. A *mark* is the name of an
end-of-text token inside a text, such as `<|endoftext|>`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import chain, islice, product

from actors.interface.counted_tokens import plain_ids
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import Corpus, identity, open_corpus
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.formats.reading import END_OF_TEXT
from orchestrator.data.notes import Notes, Topic
from orchestrator.data.rows.conversation_shapes import PAIR_FIELD
from orchestrator.data.rows.documents import MAX_CONVERSATION_BYTES, Conversation, Document, TextRow, TokenRow, new_turn
from orchestrator.data.tokens.chat_template import TemplateError, template_of
from orchestrator.data.tokens.id_writing import text_of
from orchestrator.data.tokens.tokenizer import SubwordTokenizer, Tokenizer

_OPENS_TURN = re.compile(r"im_start|start_header|start_of_turn|user|system|^\[INST", re.IGNORECASE)
_MARKUP = re.compile(r"<[^<>\s]{1,40}>|\[[A-Z_]{1,24}\]")
_EXAMINED = 16
"""The first documents decide whether the texts of a source are conversations."""

_NO_WORD = re.compile(r"^[^\w\s].*[^\w\s]$")
"""A token whose name is an ordinary word, such as END, is no mark."""


def documents_of(
    corpus: Iterable[Document],
    config: DataConfig,
    notes: Notes,
    tokenizer: Tokenizer | None = None,
    are_written: bool | None = None,
    columns: tuple[str, ...] = (),
) -> Iterable[Document]:
    """Return the documents that are encoded: those of the corpus, divided at end-of-text marks, and not held out.

    For a part of a corpus, `are_written` is the result of `begin_written` for the whole. `columns` are those with which
    the corpus was opened.
    """
    documents = _divided(corpus, config, notes, tokenizer, are_written)
    if not config.sources_left_out:
        return documents
    held_out = (_divided(corpus, config, Notes(), tokenizer, None) for corpus in _held_out(config, columns))
    return _without_held_out(documents, config, notes, held_out)


def _divided(
    corpus: Iterable[Document], config: DataConfig, notes: Notes, tokenizer: Tokenizer | None, are_written: bool | None
) -> Iterable[Document]:
    """Apply steps 1 and 2, unless `data.split_at_marks` is off."""
    if not config.split_at_marks:
        return corpus
    if not isinstance(tokenizer, SubwordTokenizer):
        return _split_at_marks(corpus, notes)
    names = tokenizer.special_tokens
    documents = _with_written_rows(corpus, tokenizer, notes, are_written) if tokenizer.settings else corpus
    first = "" if tokenizer.beginning is None else names["bos_token"]
    return _split_at_marks(documents, notes, names.get("eos_token", ""), first)


def begin_written(documents: Iterable[Document], tokenizer: Tokenizer) -> bool:
    """Whether the texts of a corpus are conversations that a template has written. It reads the first documents."""
    if not isinstance(tokenizer, SubwordTokenizer):
        return False
    opening = _opening(tokenizer)
    first = list(islice(documents, _EXAMINED))
    texts = (
        bytes(document)[:200].decode(errors="ignore") for document in first if isinstance(document, bytes | TextRow)
    )
    return 2 * sum(bool(opening.match(text)) for text in texts) >= len(first)


def _with_written_rows(
    documents: Iterable[Document], tokenizer: SubwordTokenizer, notes: Notes, are_written: bool | None = None
) -> Iterator[Document]:
    """Yield the documents. Texts and prompts that begin as the template does become conversations that are written.

    `are_written` is for a part of a corpus: the result of `begin_written` for the whole.
    """
    opening = _opening(tokenizer)
    rest = iter(documents)
    first = list(islice(rest, _EXAMINED if are_written is None else 0))
    if are_written is None:
        are_written = begin_written(first, tokenizer)
    for number, document in enumerate(chain(first, rest), start=1):
        if isinstance(document, Conversation):
            roles = [turn["role"] for turn in document.messages]
            if roles == ["user", "assistant"] and opening.match(document.messages[0]["content"]):
                notes.add(Topic.WRITTEN, "only their completions count")
                yield replace(document, is_written=True)
                continue
        elif are_written and not isinstance(document, TokenRow):
            if len(text := bytes(document)) > MAX_CONVERSATION_BYTES:
                raise DataError(
                    f"Document {number} is written in a chat template, and is above the limit of "
                    f"{MAX_CONVERSATION_BYTES >> 20} MiB for one conversation; give each conversation a row of its own."
                )
            notes.add(Topic.WRITTEN, "all their tokens count; to learn only the answers, give them as 'messages'")
            turn = new_turn("assistant", text.decode("utf-8", "replace"))
            columns = document.columns if isinstance(document, TextRow) else {}
            yield Conversation([turn], [0], None, f"document {number}", is_written=True, columns=columns)
            continue
        yield document


def _opening(tokenizer: SubwordTokenizer) -> re.Pattern[str]:
    """Return a pattern for how a written conversation begins, such as `<|im_start|>` or `<s>[INST]`.

    That is the markup which opens a turn, perhaps after the BOS token (`first`).
    """
    marks = {name for name in tokenizer.added.values() if _OPENS_TURN.search(name) and _MARKUP.fullmatch(name)}
    first = tokenizer.special_tokens.get("bos_token", "")
    leads = []
    if tokenizer.settings.get("chat_template"):
        with suppress(TemplateError):
            template = template_of(tokenizer, tokenizer.special_tokens)
            # Render a turn with a placeholder, to see what the template writes before it.
            for roles in (["user"], ["system", "user"]):
                text = template.render([new_turn(role, "\0") for role in roles]).lstrip().removeprefix(first).lstrip()
                if markup := _MARKUP.match(text):
                    marks.add(markup[0])
                # This template puts only the first token before a question, and plain texts do not get that token.
                if text.startswith("\0") and tokenizer.beginning is None and first:
                    leads.append(re.escape(first) + ".")
    turn = f"(?:{re.escape(first)}\\s*)?(?:{'|'.join(map(re.escape, sorted(marks))) or '(?!)'})"
    return re.compile(rf"\s*(?:{'|'.join([turn, *leads])})")


def _split_at_marks(documents: Iterable[Document], notes: Notes, own: str = "", first: str = "") -> Iterator[Document]:
    """Yield the parts between marks that are not blank. `own` is the name of a tokenizer's separator.

    A part loses `first` at its beginning: that is the name of the token which every document gets there.
    """
    own = own if _NO_WORD.search(own) else ""
    start_mark = first.encode() if _NO_WORD.search(first) else b""
    marks = [mark.encode() for mark in dict.fromkeys((END_OF_TEXT, own)) if mark.strip()]
    pattern = re.compile(b"|".join(map(re.escape, marks)))

    def parts(document: bytes) -> Iterator[bytes]:
        if not (marks[0] in document or marks[-1] in document):
            yield _without(start_mark, document) or document
            return
        start = 0
        for mark in pattern.finditer(document):
            if mark[0] == b"</s>" and _ends_in_struck_text(document, start, mark.start()):
                continue
            notes.add(Topic.MARKS, mark[0].decode())
            if (part := _without(start_mark, document[start : mark.start()])).strip():
                yield part
            start = mark.end()
        if (part := _without(start_mark, document[start:])).strip():
            yield part

    for document in documents:
        if isinstance(document, bytes):
            yield from parts(document)
        elif isinstance(document, TextRow):
            yield from (replace(document, text=part) for part in parts(document.text))
        else:
            yield document


def _without(first: bytes, part: bytes) -> bytes:
    """Remove the name of the first token from the beginning of a part, if it is there."""
    return part.lstrip().removeprefix(first) if first and part[:200].lstrip().startswith(first) else part


def _ends_in_struck_text(document: bytes, start: int, end: int) -> bool:
    """Whether the </s> at `end` closes an <s> of HTML, which stands after other text of its line."""
    before, tag, inside = document[max(start, end - 1000) : end].rpartition(b"\n")[2].rpartition(b"<s>")
    return bool(tag and before.strip()) and b"</s>" not in inside


def held_out_identities(config: DataConfig) -> list[str]:
    """Return what the key of a source in the cache needs of the sources that it leaves out."""
    identities = []
    for corpus in _held_out(config):
        with suppress(DataError):
            identities.append(identity(corpus))
    return identities


def _without_held_out(
    documents: Iterable[Document], config: DataConfig, notes: Notes, held_out: Iterable[Iterable[Document]]
) -> Iterator[Document]:
    """Yield the documents that no held-out source has. `held_out` has the documents of each, in the same form."""
    held: set[str] = set()
    for source in held_out:
        with suppress(DataError):
            held.update(map(_hash, _rows(source, config)))
    for row in _rows(documents, config):
        if _hash(row) in held:
            notes.add(Topic.HELD_OUT)
        else:
            yield from row


def _held_out(config: DataConfig, columns: tuple[str, ...] = ()) -> Iterator[Corpus]:
    """Open each source that is left out, in every way in which it may be read.

    Shards have no documents. A source that cannot be read is skipped: whoever validates or evaluates on it says why.
    """
    fields = dict.fromkeys((config.field, DataConfig.field))  # an entry of a mix may have a field of its own
    readings = dict.fromkeys(((), columns))  # the validation has the columns, and a task need not
    for name, field, asked in product(config.sources_left_out, fields, readings):
        with suppress(DataError):
            yield open_corpus(replace(config, source=name, validation=name, field=field), columns=asked)


def _rows(documents: Iterable[Document], config: DataConfig) -> Iterator[tuple[Document, ...]]:
    """Group the documents by row, so that the two answers of a preference pair stay together."""
    each = iter(documents)
    return zip(each, each, strict=False) if config.field == PAIR_FIELD else zip(each)


def _hash(row: tuple[Document, ...]) -> str:
    """Return the hash of a row's texts. Only what is said counts: a copy of a conversation may have further keys."""
    if isinstance(row[0], TokenRow):
        return digest(plain_ids(row[0].ids).tobytes())
    return digest(*(text_of(document).strip() for document in row))
