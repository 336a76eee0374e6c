"""Recognises the `.bin` files of token ids that nanoGPT and llm.c write, and chooses those to train on."""

from __future__ import annotations

import codecs
import dataclasses
import re
from collections.abc import Iterator
from dataclasses import dataclass

from orchestrator.data.corpus.conversations import Document
from orchestrator.data.corpus.file_search import Listing
from orchestrator.data.corpus.files import readable
from orchestrator.data.corpus.reading import Reading
from orchestrator.data.corpus.saved_dataset import has_ids_already
from orchestrator.data.corpus.selection import HELD_OUT, SPLIT, TRAIN
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Topic

_PEEKED_BYTES = 4096
_BYTE_ORDER_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_PACKED = re.compile(rb"\x1f\x8b\x08|BZh[1-9]1AY|\xfd7zXZ|\x28\xb5\x2f\xfd|PAR1|PK\x03\x04")
_BESIDE = re.compile(r".*\.(pkl|py|md|sh)")
"""What the scripts that write such files leave beside them."""


@dataclass(frozen=True)
class BinFiles:
    """A source that has no documents, but token ids; `orchestrator.data.stored.bin_ids` reads them."""

    source: str
    listing: Listing

    def __iter__(self) -> Iterator[Document]:
        raise has_ids_already(self.source)

    def stamp(self) -> None:
        """They are not cached."""


def bin_files(listing: Listing, source: str, reading: Reading) -> BinFiles | None:
    """Return the files of token ids to train on; None if the source is not of that kind. Raises DataError.

    Other files, such as the text that the ids were made of, are left out. A stray `.bin` among texts is no corpus.
    """
    found = [name for name in listing.names if name.lower().endswith(".bin")]
    if not found or reading.format != "auto":
        return None
    trained = [name for name in found if TRAIN.search(_own_name(name)) and not HELD_OUT.search(_own_name(name))]
    trained = trained or [name for name in found if TRAIN.search(name.lower()) and not HELD_OUT.search(name.lower())]
    others = (name for name in listing.names if not name.lower().endswith(".bin"))
    if not trained and not all(_BESIDE.fullmatch(name.lower()) for name in others):
        return None
    if _is_text(listing, (trained or found)[0], reading):
        return None
    is_named = listing.folder == "" and len(listing.names) == 1
    taken = trained or [name for name in found if is_named or not HELD_OUT.search(name.lower())]
    if not taken:
        raise DataError(f"data.source '{source}' has only a {SPLIT} ({found[0]}); name a file to read it.")
    for name in sorted(set(listing.names) - set(taken)):
        is_split = name.lower().endswith(".bin") and HELD_OUT.search(name.lower())
        reading.notes.add(Topic.LEFT, SPLIT if is_split else "beside token ids", name)
    return BinFiles(source, dataclasses.replace(listing, names=taken))


def _own_name(path: str) -> str:
    return path.rpartition("/")[2].lower()


def _is_text(listing: Listing, name: str, reading: Reading) -> bool:
    """Whether a file is one that the readers of text know, whatever its name says."""
    with readable(listing.folder + name):
        beginning = listing.file_system.cat_file(listing.folder + name, 0, _PEEKED_BYTES)[:_PEEKED_BYTES]
    if beginning.startswith(_BYTE_ORDER_MARKS) or _PACKED.match(beginning):
        return True
    text = beginning.decode(reading.encoding or "utf-8", "replace")
    return len(re.findall(r"[\x00-\x08\x0e-\x1a\ufffd]", text)) <= len(text) // 20
