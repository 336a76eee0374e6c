"""Recognises the format of one file and reads it. `FORMATS` has each format with its reader, or advice for the user.

`read_file` decompresses a file, finds its format by the name's ending or by its first bytes (the format's *mark*),
converts text to UTF-8, lets `sniffing.py` look for rows or chats in it, and calls the reader. `field` is `data.field`.

The table names each reader, and imports it for the first file of its format. So a corpus of plain text loads no other
one. A new format is a function like `text.read_text` and a line in `FORMATS`.
"""

from __future__ import annotations

import pkgutil
import re
import zipfile
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import BinaryIO

from orchestrator.data.chats.messenger_signs import names_person
from orchestrator.data.errors import BadDocumentError, DataError, no_columns
from orchestrator.data.formats import sniffing
from orchestrator.data.formats.decompression import DECOMPRESSORS, decompressed
from orchestrator.data.formats.encodings import as_utf8, is_binary, not_text
from orchestrator.data.formats.export_files import chats_in
from orchestrator.data.formats.reading import Reading
from orchestrator.data.formats.streams import split_beginning
from orchestrator.data.notes import Topic
from orchestrator.data.rows.documents import Document
from orchestrator.data.rows.embedded_pictures import may_have_pictures
from sharding.extensions import Hook

_BEGINNING_BYTES = 2**16
"""The bytes that are read to recognise a format."""
_POINTER = re.compile(rb"version https://(git-lfs|hawser)\.github\.com/spec/v1\s+oid |/annex/objects/\w+-s\d+")
_UNUSUAL = bytes(set(range(32)) - set(b"\t\n"))
_WEB_PAGE = re.compile(rb"\s*<(!doctype html|html)", re.IGNORECASE)
_SAYS_NOTHING = re.compile(r"[^.]*|.*\.(txt|text|dat|data|raw|train|out|\d+)", re.DOTALL)
"""Names of files that may have any content."""
_DOCUMENT = re.compile(r".*\.(pdf|docx?|rtf|odt|pages|epub|pptx?)(\.(gz|bz2|xz|zstd?))*", re.DOTALL | re.IGNORECASE)
"""Names of files that are one document. If such a file cannot be read, the others still are."""
_ENDING = re.compile(r"\.\w+(?=\Z|\?[\w.-]+=)")
"""The ending of a name, which the query of a signed URL may follow."""


@dataclass(frozen=True)
class Format:
    """A file format. Either `reader` or `advice` is set."""

    name: str
    endings: tuple[str, ...] = ()
    mark: re.Pattern[bytes] | None = None
    """The first bytes by which a file without a known ending is recognised. A format needs them if it is read, or if
    its files could pass for text."""
    reader: str | Hook[Callable[[BinaryIO, str, str, Reading], Iterator[Document]]] = ""
    """`MODULE:FUNCTION`, or the hook of an extension, with the arguments and the result of `read`."""
    advice: str = ""
    """What to do with a file that is not read."""

    def read(self, stream: BinaryIO, field: str, path: str, reading: Reading) -> Iterator[Document]:
        """Yield the documents of a stream, which is in UTF-8 unless the format has a `mark`. Raises DataError."""
        if isinstance(self.reader, Hook):
            read = self.reader.require(f"{path}, which is {self.name},")
        else:
            read = pkgutil.resolve_name(self.reader)
        yield from read(stream, field, path, reading)


def _begins(pattern: bytes) -> re.Pattern[bytes]:
    return re.compile(pattern, re.DOTALL)


_UNPACK = "unpack it and name its folder in data.source"
_DECOMPRESS = "decompress it, or compress it with gzip or zstd"
_AS_ROWS = "save its records as Parquet or JSON Lines"
_AS_IDS = "if it has token ids, name it in data.source, decompressed and without data.format"
_EXPORT = "save its text as a text file"
_ZIP = _begins(rb"PK(\x03\x04|\x05\x06)")
_OLD_OFFICE = _begins(rb"\xd0\xcf\x11\xe0")

TEXT = Format("text", reader="orchestrator.data.formats.text:read_text")
"""Everything that is not in the table."""
JSON = Format(
    "JSON", (".jsonl", ".ndjson", ".json", ".jsonlines"), reader="orchestrator.data.formats.json_rows:read_json"
)
TABLE = Format("a table", (".csv", ".tsv"), reader="orchestrator.data.formats.tables:read_table")
PARQUET = Format("Parquet", (".parquet",), _begins(rb"PAR1"), "orchestrator.data.formats.parquet:read_parquet")
ARCHIVE = Format("a zip archive", (".zip",), _ZIP, Hook("orchestrator", "chats.archives", "read_archive"))
PDF = Format(
    "a PDF document", (".pdf",), _begins(rb"%PDF-"), Hook("orchestrator", "documents.document_files", "read_pdf")
)
WORD = Format("a Word document", (".docx",), _ZIP, Hook("orchestrator", "documents.document_files", "read_word"))
WARC = Format(
    "a web archive", (".warc", ".wet"), _begins(rb"WARC/[01]\.\d+\r?\n"), "orchestrator.data.formats.warc:read_warc"
)
# Only `sniffing` recognises these.
MESSENGER = Format("a messenger's export", reader=Hook("orchestrator", "chats.messenger_files", "read_messenger_json"))
WHATSAPP = Format("WhatsApp's export", reader=Hook("orchestrator", "chats.messenger_files", "read_whatsapp"))
MAILBOX = Format("a mailbox", reader="orchestrator.data.formats.records:read_mailbox")
ARTICLES = Format("wikiextractor's articles", reader="orchestrator.data.formats.records:read_articles")
POSTS = Format("Stack Exchange's dump", reader="orchestrator.data.formats.records:read_posts")
WIKI = Format(
    "a dump of a wiki",
    (),
    _begins(rb"(<\?xml[^>]*>\s*)?<mediawiki xmlns="),
    advice="convert it with `wikiextractor --json` and name the folder that this writes, set data.format=text to learn "
    "its markup",
)
FORMATS = (
    JSON,
    TABLE,
    PARQUET,
    Format("a tar archive", (".tar", ".tgz", ".tbz2", ".txz"), _begins(rb".{257}ustar"), advice=_UNPACK),
    ARCHIVE,
    Format("a 7z archive", (".7z",), advice=_UNPACK),
    Format("a rar archive", (".rar",), advice=_UNPACK),
    WORD,
    Format("an office document", (".pptx", ".odt", ".epub", ".pages"), advice=_EXPORT),
    Format("a spreadsheet", (".xlsx", ".xlsm", ".ods", ".numbers"), advice="export it as CSV in UTF-8"),
    Format("an old office file", (".xls", ".ppt"), advice="export it as text or CSV"),
    Format("rich text", (".rtf",), _begins(rb"\{\\rtf1"), advice=_EXPORT),
    PDF,
    # gzip's level 0 leaves a text as it is, between a few bytes of its own.
    Format("compressed with gzip", (), _begins(rb"\x1f\x8b"), advice="do so only once and end its name with .gz"),
    Format("compressed with lz4", (".lz4",), advice=_DECOMPRESS),
    Format("compressed with compress", (".z",), advice=_DECOMPRESS),
    Format("compressed with brotli", (".br",), advice=_DECOMPRESS),
    WARC,
    WIKI,
    Format("an Avro file", (".avro",), _begins(rb"Obj\x01"), advice=_AS_ROWS),
    Format("a container of records", (".tfrecord", ".tfrecords", ".array_record", ".mds", ".orc"), advice=_AS_ROWS),
    Format("a NumPy archive", (".npz",), advice="save its token ids with numpy.save"),
    Format("a NumPy array", (), _begins(rb"\x93NUMPY"), advice=_AS_IDS),
    Format("an Arrow file", (".arrow", ".feather"), _begins(rb"ARROW1"), advice="save its table as Parquet"),
)  # fmt: skip
_CHOSEN = {"text": TEXT, "json": JSON, "csv": TABLE}
"""The formats, by `data.format`."""
_BY_ENDING = {ending: file_format for file_format in FORMATS for ending in file_format.endings}
_MARKED = [(file_format, file_format.mark) for file_format in FORMATS if file_format.mark is not None]
_ANY_MARK = _begins(b"|".join(beginning.pattern for _, beginning in _MARKED))


def read_file(stream: BinaryIO, field: str, path: str, reading: Reading | None = None) -> Iterator[Document]:
    """Yield the documents of an open file. Raises DataError when it has none that can be read."""
    reading = reading or Reading()
    file = path.rpartition("/")[2]
    name = file.lower()

    raw = stream
    beginning, stream = split_beginning(stream, _BEGINNING_BYTES)
    check_pointer(beginning, path)
    if beginning and (ending := _ending(name)) in DECOMPRESSORS:
        name = "".join(name.rsplit(ending, 1))
        raw = decompressed(stream, ending, path, _error_kind(path))
        beginning, stream = split_beginning(raw, _BEGINNING_BYTES)
    if not beginning:
        reading.notes.add(Topic.LEFT, "empty", file)
        return

    file_format = _recognise(beginning, path, name, reading)
    if not file_format.reader:
        raise _unreadable(file_format, path)
    # A format without a mark is some kind of text, whose content may say more than its name.
    if file_format.mark is None:
        beginning, stream = split_beginning(as_utf8(stream, path, reading.encoding), _BEGINNING_BYTES)
        if file_format is TEXT and sniffing.OWN_BEGINNING.match(beginning):
            reading.notes.add(Topic.LEFT, sniffing.OWN, file)
            return
        if name.endswith(".doc") and is_binary(beginning):
            raise BadDocumentError(f"{path} is in an old format of a word processor; save a copy as .docx.")
        file_format = _CHOSEN.get(reading.format) or _kind_of_text(file_format, beginning, field, path, name)
        if file_format is JSON and sniffing.is_messenger_json(beginning, field):
            file_format = MESSENGER
        if file_format is POSTS and sniffing.stack_exchange_table(beginning, name) not in ("posts", "comments"):
            reading.notes.add(Topic.LEFT, "beside Stack Exchange's posts", file)
            return
    elif raw.seekable():  # these formats have their index at the end, and need not be copied then
        stream = raw

    if reading.columns and file_format not in (JSON, TABLE, PARQUET):
        raise no_columns(path, reading.columns, f"the format '{file_format.name}'")
    field = _field_of(file_format, field, path)
    reading.notes.add(Topic.TAKEN, file_format.name, file, int(file_format is not ARCHIVE))
    try:
        yield from file_format.read(stream, field, path, reading)
    except DataError as error:
        if file_format not in (JSON, TABLE):
            raise
        if is_binary(beginning):  # the parser only names a symptom
            raise not_text(path) from None
        if reading.format == "auto" and _named(name) is None:
            sentence = str(error).removesuffix(".")
            raise DataError(
                f"{sentence} (it looks like {file_format.name}; data.format=text reads it as text)."
            ) from None
        raise


def _field_of(file_format: Format, field: str, path: str) -> str:
    """Return what `data.field` means for a file. Raises DataError if it names a person, and the file is no chat."""
    if not names_person(field) or file_format in (MESSENGER, WHATSAPP, ARCHIVE):
        return field
    if file_format in (TEXT, PDF, WORD, MAILBOX, ARTICLES, POSTS):
        raise DataError(
            f"{path} is no export of WhatsApp, Telegram, Discord or Messenger, which data.field={field} is for; "
            "leave it out, or give it a place of its own in data.mix."
        )
    return "text"  # files of conversations may lie beside the exports


def check_archive(file: BinaryIO, path: str) -> None:
    """Raise DataError unless a zip archive is the export of a chat program."""
    with suppress(zipfile.BadZipFile, RuntimeError), zipfile.ZipFile(file) as archive:  # RuntimeError: a password
        if chats_in(archive):
            return
    raise _unreadable(Format(ARCHIVE.name, advice=_UNPACK), path)


def divisible_format(file: BinaryIO, field: str, path: str, reading: Reading) -> Format | None:
    """Return PARQUET or JSON if `read_file` would read rows that may also be read by ranges. Raises DataError."""
    name = path.rpartition("/")[2].lower()
    beginning = file.read(_BEGINNING_BYTES)
    check_pointer(beginning, path)
    file_format = _recognise(beginning, path, name, reading)
    if file_format is PARQUET:
        return file_format
    is_plain = beginning.startswith(b"{") and b"\0" not in beginning and not reading.encoding
    if file_format is not JSON or not is_plain or _CHOSEN.get(reading.format, JSON) is not JSON:
        return None
    sniffing.check_form(beginning, field, path)
    return None if sniffing.is_messenger_json(beginning, field) else JSON


def is_its_document(content: bytes, field: str, path: str, reading: Reading) -> bool:
    """Whether `read_file` would yield a small file as it is, and note only that it is text. False if in doubt.

    This is several times faster, which counts in a corpus of a million files.
    """
    if not content[:1].isalnum() or reading.encoding or reading.format != "auto" or reading.columns:
        return False
    if _named(path.lower()) is not None or _ending(path.lower()) in DECOMPRESSORS:
        return False
    if _ANY_MARK.match(content) or _POINTER.match(content) or sniffing.OWN_BEGINNING.match(content):
        return False
    if names_person(field) or may_have_pictures(content) or content.startswith(b"AuthorID"):
        return False
    if sniffing.is_mailbox(content, path.lower()):
        return False
    if content[:1].isdigit() and sniffing.is_whatsapp_text(content, field, path.rpartition("/")[2]):
        return False
    try:
        content.decode()
    except UnicodeDecodeError:
        return False
    return len(content.translate(None, _UNUSUAL)) == len(content) and not sniffing.begins_like_table(content, field)


def _kind_of_text(named: Format, beginning: bytes, field: str, path: str, name: str) -> Format:
    """Return the format of a file in UTF-8. Rows are not taken for text, whatever the name says."""
    if named is not TEXT and _WEB_PAGE.match(beginning):
        raise DataError(f"{path} is a web page, not {named.name}; download the file itself, by its raw link.")
    sniffing.check_form(beginning, field, path)
    if named is JSON or sniffing.begins_with_row(beginning, field):
        return JSON
    if named is TEXT and sniffing.is_whatsapp_text(beginning, field, name):
        return WHATSAPP
    if named is TEXT and sniffing.is_mailbox(beginning, name):
        return MAILBOX
    if named is TEXT and sniffing.has_articles(beginning):
        return ARTICLES
    if named is TEXT and sniffing.stack_exchange_table(beginning, name):
        return POSTS
    if named is TEXT and _SAYS_NOTHING.fullmatch(name):
        if sniffing.begins_like_json(beginning, len(beginning) < _BEGINNING_BYTES):
            return JSON
        return TABLE if sniffing.begins_like_table(beginning, field) else TEXT
    return named


def check_name(path: str) -> None:
    """Raise DataError when a file's name says that it cannot be read, unless it is only one document."""
    file_format = _named(path.lower())
    if file_format is not None and file_format.advice and not _DOCUMENT.fullmatch(path):
        raise _unreadable(file_format, path)


def check_pointer(beginning: bytes, place: str) -> None:
    """Raise DataError for what a clone of a repository has in place of a large file."""
    if _POINTER.match(beginning):
        kind, fetch = ("git-annex", "git annex get") if beginning.startswith(b"/") else ("Git LFS", "git lfs pull")
        raise DataError(f"{place} is a {kind} pointer, not the file itself; run `{fetch}` in its repository.")


def _recognise(beginning: bytes, path: str, name: str, reading: Reading) -> Format:
    """Return the format by the ending of the name, or else by the first bytes. Raises DataError."""
    named = _named(name)
    if (named is WORD or name.endswith(".doc")) and _OLD_OFFICE.match(beginning):
        raise BadDocumentError(
            f"{path} is encrypted, or in Word's old format; save a copy as .docx without a password."
        )
    # A failed download often leaves a web page under the file's name. A PDF may have a few bytes before its mark.
    if named and named.reader and named.mark and not named.mark.search(beginning[:1024]):
        raise _error_kind(path)(
            f"{path} cannot be read as {named.name}, which its name says; check its name and the file itself."
        )
    file_format = named or next((candidate for candidate, mark in _MARKED if mark.match(beginning)), TEXT)
    is_excerpt = (
        file_format is WIKI and ".xml" not in name
    )  # enwik8 and enwik9 are meant to be learned with their markup
    if is_excerpt or (file_format in (WARC, WIKI) and reading.format == "text"):
        return TEXT
    return file_format


def _named(name: str) -> Format | None:
    return _BY_ENDING.get(_ending(name))


def _ending(name: str) -> str:
    match = _ENDING.search(name)
    return match[0] if match else ""


def _unreadable(file_format: Format, path: str) -> DataError:
    return _error_kind(path)(f"{path} is {file_format.name}: {file_format.advice}, or leave it out.")


def _error_kind(path: str) -> type[DataError]:
    return BadDocumentError if _DOCUMENT.fullmatch(path) else DataError
