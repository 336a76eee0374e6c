"""What the readers of all formats share: the user's choices, the limits, and the notes that they take."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field

from orchestrator.data.chats.ratings import RatedDown
from orchestrator.data.errors import DataError
from orchestrator.data.notes import Notes

END_OF_TEXT = "<|endoftext|>"
"""The mark that ends a document with every tokenizer, as corpora such as TinyStories are shipped with it."""
MAX_ROW_BYTES = 64 * 2**20
"""A row is parsed whole, which takes up to six times its size."""
MAX_VALUES = 2_000_000
"""Texts, commas and brackets in a row of JSON. Each may become an object of 60 bytes."""
MAX_NESTING = 100
"""Levels of lists and objects in a row of JSON."""


@dataclass(frozen=True)
class Reading:
    """How files are read."""

    encoding: str = ""
    """`data.encoding`."""
    format: str = "auto"
    """`data.format`."""
    split_at_marks: bool = False
    """`data.split_at_marks`."""
    notes: Notes = field(default_factory=Notes)
    """The notes that receive what is left out or changed."""
    rated_down: RatedDown = field(default_factory=dict)
    """What the file beside an export of ChatGPT says about its answers."""
    is_validation: bool = False
    """Whether the source is `data.validation`, where a folder of held-out splits is what the user means."""
    held_out: frozenset[Hashable] = frozenset()
    """The `file_key` of each file of `data.left_out`."""


def row_too_large(place: str, cause: str = "") -> DataError:
    """Return the error for a row above the limit. `cause` is another possible fix."""
    return DataError(
        f"{place} begins a row of more than {MAX_ROW_BYTES >> 20} MiB, which is the limit; {cause}divide it into "
        "several rows, or save its text as a text file."
    )


def too_deep(place: str) -> DataError:
    """Return the error for a row that is nested too deeply."""
    return DataError(f"{place} is nested more than {MAX_NESTING} levels deep, which is the limit; remove the row.")
