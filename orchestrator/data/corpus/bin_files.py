"""Recognises the files of token ids that other trainers write, and chooses those to train on.

Such a folder often has more than the training ids: a validation split, indexes, arrays of labels or masks, and the
scripts that made them. `open_corpus` calls `bin_files`, which tells those apart mainly by their names.
`stored/bin_ids.py` then reads the chosen files.
"""

from __future__ import annotations

import codecs
import dataclasses
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from checkpoint.storage.urls import local_path
from orchestrator.data.corpus.file_search import Listing
from orchestrator.data.corpus.files import readable
from orchestrator.data.corpus.selection import SPLIT
from orchestrator.data.corpus.side_files import companions, is_named_companion
from orchestrator.data.corpus.splits import HELD_OUT, ROWS, TRAIN, is_named_held_out, is_named_train
from orchestrator.data.errors import DataError, has_ids_already
from orchestrator.data.formats.reading import Reading
from orchestrator.data.notes import Topic
from orchestrator.data.rows.documents import Document

NUMPY_MAGIC = b"\x93NUMPY"
_ENDINGS = (".bin", ".npy", ".ds")
_UNCLEAR_ENDINGS = (".dat", ".data", ".raw", ".tokens", ".tok", ".ids", ".mmap", ".memmap", ".u16", ".u32")
"""Files that have ids only if NumPy's header or `data.id_type` says so. WikiText's `.tokens` are text."""
_PEEKED_BYTES = 4096
_BYTE_ORDER_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
# The first bytes of gzip, bzip2, xz, zstd, Parquet, zip and PDF.
_PACKED = re.compile(rb"\x1f\x8b\x08|BZh[1-9]1AY|\xfd7zXZ|\x28\xb5\x2f\xfd|PAR1|PK\x03\x04|%PDF-")
_OF_TEXT = re.compile(r".*\.(txt|text|md|rst|tex|html?|xml|pdf|docx|zip|gz|bz2|xz|zstd?)", re.DOTALL)
"""The names of files that are read as text, whatever `data.id_type` says."""
_BESIDE = re.compile(
    r".*\.(pkl|py|md|sh|idx|log|ya?ml|csv\.gz|ds\.(index|metadata|loss))|(.*/)?(meta|stats|index)\w*\.json"
)
"""The files that the scripts which write token ids leave beside them."""


@dataclass(frozen=True)
class BinFiles:
    """A source that has no documents, but token ids; `orchestrator.data.stored.bin_ids` reads them."""

    source: str
    listing: Listing

    def __iter__(self) -> Iterator[Document]:
        raise has_ids_already(self.source)

    def stamp(self) -> None:
        """Return None: these files are not cached, so they need no stamp."""


def index_name(name: str) -> str:
    """Return the name that the index of a file of ids would have: that of datatrove, or else that of Megatron."""
    return f"{name}.index" if name.lower().endswith(".ds") else f"{os.path.splitext(name)[0]}.idx"


def megatron_file(source: str) -> str:
    """Return the `.bin` that Megatron's index, or a local prefix of both files, stands for; else the source."""
    prefix = source.removesuffix(".idx")
    path = local_path(prefix)
    if path is None:
        return source if prefix == source else f"{prefix}.bin"
    is_pair = os.path.isfile(f"{path}.bin") and os.path.isfile(f"{path}.idx")
    return f"{prefix}.bin" if is_pair and (prefix != source or not os.path.lexists(path)) else source


def bin_files(listing: Listing, source: str, reading: Reading, id_type: str = "auto") -> BinFiles | None:
    """Return the files of token ids to train on; None if the source is not of that kind. Raises DataError.

    Other files, such as the text that the ids were made of, are left out. A stray `.bin` among texts is no corpus.

    It finds the files that may have ids, drops their *companions* (arrays of labels or masks), decides whether the rest
    is a corpus, and then chooses the training split. `is_named` means that the source names one file itself. Such a
    file is taken even if it is named like a held-out split, and may have an unusual ending.
    """
    if reading.format != "auto":
        return None
    is_named = listing.folder == "" and len(listing.names) == 1
    id_files = [name for name in listing.names if name.lower().endswith(_ENDINGS)]
    if is_named and not id_files and _has_ids(listing, listing.names[0], reading, id_type):
        id_files = listing.names
    if not id_files:
        unclear = [name for name in listing.names if name.lower().endswith(_UNCLEAR_ENDINGS)]
        id_files = unclear if all(_has_ids(listing, name, reading, id_type) for name in unclear) else []
    if not id_files:
        return None
    names = set(listing.names)
    arrays = set(id_files)
    indexed = {name for name in id_files if index_name(name) in names}
    beside = companions(id_files) - indexed
    id_files = [name for name in id_files if name not in beside]
    # Prefer files with `train` in their own name, then in their path. Without such a name or an index, the files are a
    # corpus only if nothing but the usual companions lies beside them.
    trained = [name for name in id_files if TRAIN.search(_own_name(name)) and not HELD_OUT.search(_own_name(name))]
    trained = trained or [name for name in id_files if TRAIN.search(name.lower()) and not HELD_OUT.search(name.lower())]
    is_corpus = (
        trained or indexed or any(is_named_train(name) and not HELD_OUT.search(name.lower()) for name in id_files)
    )
    if not is_corpus and not all(_BESIDE.fullmatch(name.lower()) for name in names - arrays):
        return None
    first = (trained or id_files)[0]
    # A file with the ending of ids may still be text. Look into it, unless an index or the user has stated its dtype.
    is_typed = first in indexed or (is_named and id_type != "auto")
    if not is_typed and _is_text(_beginning(listing, first), reading):
        return None
    if trained:  # Megatron's files are named after their corpora, of which only some have `train` in their names
        rest = (name for name in set(id_files).difference(trained) if not is_named_held_out(name))
        taken = sorted([*trained, *(name for name in rest if name in indexed or _has_index(listing, name))])
    else:
        taken = [name for name in id_files if is_named or not HELD_OUT.search(name.lower())]
    if not taken and reading.is_validation:
        taken = id_files
    if not taken:
        raise DataError(f"data.source '{source}' has only a {SPLIT} ({id_files[0]}); name a file to read it.")
    for name in sorted(names.difference(taken, map(index_name, taken))):
        is_split = name in arrays and HELD_OUT.search(name.lower())
        reading.notes.add(Topic.LEFT, SPLIT if is_split else "beside token ids", name)
    if not is_named:
        for name in filter(is_named_companion, taken):
            reading.notes.add(Topic.DOUBTFUL, "labels or masks", name)
    return BinFiles(source, dataclasses.replace(listing, names=taken))


def _own_name(path: str) -> str:
    return path.rpartition("/")[2].lower()


def _beginning(listing: Listing, name: str) -> bytes:
    with readable(listing.folder + name):
        return bytes(listing.file_system.cat_file(listing.folder + name, 0, _PEEKED_BYTES)[:_PEEKED_BYTES])


def _has_index(listing: Listing, name: str) -> bool:
    """Whether a file has an index, which a pattern such as `*.bin` does not list."""
    with readable(listing.folder + name):
        return bool(listing.file_system.isfile(listing.folder + index_name(name)))


def _has_ids(listing: Listing, name: str, reading: Reading, id_type: str) -> bool:
    """Whether a file with an unusual ending has ids. `data.id_type` may be meant for another source of the run."""
    if ROWS.fullmatch(name.lower()) or _OF_TEXT.fullmatch(name.lower()):
        return False
    with suppress(DataError):  # reading it as text says why it cannot be read
        beginning = _beginning(listing, name)
        return beginning.startswith(NUMPY_MAGIC) or (id_type != "auto" and not _is_text(beginning, reading))
    return False


def _is_text(beginning: bytes, reading: Reading) -> bool:
    """Whether a file is one that the readers of text know, whatever its name says."""
    if beginning.startswith(NUMPY_MAGIC):
        return False
    if beginning.startswith(_BYTE_ORDER_MARKS) or _PACKED.match(beginning):
        return True
    text = beginning.decode(reading.encoding or "utf-8", "replace")
    return len(re.findall(r"[\x00-\x08\x0e-\x1a\ufffd]", text)) <= len(text) // 20
