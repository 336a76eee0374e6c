"""The summary of a run's data (sizes, fingerprint, repeated documents) that the driver checks and prints."""

from __future__ import annotations

from dataclasses import dataclass, field

from orchestrator.data.notes import Notes
from orchestrator.data.samples.conversations import (
    ConversationCounts,
)
from orchestrator.data.samples.lesson_plan import LessonPlan
from sharding.columns import Column


@dataclass(frozen=True)
class Copies:
    """Documents that are equal to an earlier one, and what was done about them."""

    count: int = 0
    left_out: bool = False
    """Whether each document is used only once, because too little could be held out otherwise."""
    unused: int = 0
    """Held-out samples that are not validated on, because training has their text."""
    leak: bool = False
    """Whether validation has text that is trained on, because the corpus would be too small without the copies."""


@dataclass(frozen=True)
class DataDescription:
    """Size and fingerprint of the data, for the launcher and reports."""

    fingerprint: str
    """Hash of corpus, tokenizer and split. Participants with the same fingerprint make the same microbatches."""
    tokenizer: str
    """Hash of the tokenizer."""
    vocab_size: int
    """One more than the largest id; the model's vocabulary."""
    tokens: int
    """Tokens of the corpus, separators included."""
    train_windows: int
    """Samples of one epoch."""
    validation_windows: int
    """Samples held out."""
    documents: int
    """Documents of the corpus."""
    bytes: int
    """Bytes of their text."""
    beginning: str
    """First characters of the text; of conversations, those of the first one's answers."""
    conversations: ConversationCounts | None = None
    """None for plain text."""
    has_own_template: bool = False
    """Whether the tokenizer has a chat template."""
    notes: Notes = field(default_factory=Notes, hash=False)
    """What was taken, left out and changed."""
    has_separator: bool = True
    """Whether the tokenizer has a token for the end of a document."""
    copies: Copies = Copies()
    has_given_ids: bool = False
    """Whether a source has ids instead of text. Its documents and bytes are not known."""
    parts: tuple[tuple[str, float, DataDescription], ...] = ()
    """Of a mix: each source, with its share of the samples."""
    has_pairs: bool = False
    """Whether each two documents, and each two samples, are a pair of a preference tuning."""
    validation: DataDescription | None = None
    """The description of `data.validation`, all of whose samples count as `train_windows`."""
    shared: int = 0
    """The number of conversations in `data.validation` that the training data have, too."""
    packed_rows: int = 0
    """The samples that `data.packing` has made of `train_windows` conversations; 0 without it."""
    lesson: LessonPlan | None = None
    """The sizes of the lesson, with `train.objective=teach`."""
    separator: int | None = None
    """The id of the token between documents, if the tokenizer has one."""
    columns: tuple[Column, ...] = ()
    """The columns that are read, with the types that hold the values of all sources."""
    row_noun: str = "conversation"
    """The word by which messages call what `conversations` counts: `conversation` or `row`."""

    @property
    def samples(self) -> int:
        """The rows of one epoch."""
        return self.packed_rows or self.train_windows
