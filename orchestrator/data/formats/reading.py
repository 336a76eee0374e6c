"""What the readers of all formats share: the user's choices, and the notes that they take."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field

from orchestrator.data.chats.assistants import RatedDown
from orchestrator.data.notes import Notes

END_OF_TEXT = "<|endoftext|>"
"""The mark that ends a document with every tokenizer, as corpora such as TinyStories are shipped with it."""
HELD_OUT_SPLITS = ("test", "testing", "validation", "valid", "val", "dev", "eval", "evaluation")
"""The held-out splits, as the Hugging Face Hub names them."""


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
    columns: tuple[str, ...] = ()
    """The columns that each row must have, because the loss asks for them."""
