"""The source of microbatches for participants: (step, index) -> token ids."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

import numpy as np

from actors.interface.counted_tokens import plain_ids
from actors.interface.token_source import Int32, TokenSourceOpener
from actors.steps.core.setup import TrainConfig
from orchestrator.data.config import NO_CORPUS, DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import data_fingerprint
from orchestrator.data.notes import Notes
from orchestrator.data.samples.conversations import ConversationCounts, ConversationSamples, plan_conversations
from orchestrator.data.samples.kept import Passage, locate, passages, with_held_out
from orchestrator.data.samples.leaks import Samples, is_enough, without_leaks
from orchestrator.data.samples.permutation import Permutation
from orchestrator.data.samples.windows import plan_windows
from orchestrator.data.tokens.id_store import Tokens
from orchestrator.data.tokens.tokenised import Tokenised, open_tokenised, without_copies
from orchestrator.data.tokens.tokenizer import SubwordTokenizer, Tokenizer

_BEGINNING_TOKENS = 200
"""Decoded to show a user what the run trains on."""


@dataclass(frozen=True)
class Copies:
    """Documents that are equal to an earlier one, and what was done about them."""

    count: int = 0
    left_out: bool = False
    """Each document is used once, as otherwise too little could be held out."""
    unused: int = 0
    """Held-out samples that are not validated on, because training has their text."""
    leak: bool = False
    """Validation has text of the training: without the copies, the corpus would be too small."""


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


@dataclass(frozen=True)
class FirstSample:
    """Where a run begins in the sequence of samples; not at 0 if it resumes from a checkpoint."""

    step: int = 0
    """First step of the run."""
    sample: int = 0
    """First sample of that step."""
    held_out: str = ""
    """`checkpoint.held_out`."""


class CorpusTokens:
    """Implements `actors.interface.token_source.TokenSource`.

    Sample n is window `permutation(n mod N)` of the N training windows. Seed and epoch n // N determine the
    permutation. So each epoch has every window once, and a sample depends only on the corpus and the run's settings,
    not on the process or on earlier calls. Row b of microbatch i of a step is sample
    first_sample + ((step - first_step) * num_microbatches + i) * B + b.

    In a corpus of conversations, each one takes the place of a window, and tokens that do not count are `~id`.
    """

    def __init__(
        self, corpus: Tokenised, windows: Samples, train: TrainConfig, begin: FirstSample, description: DataDescription
    ) -> None:
        self._corpus = corpus
        self._windows = windows
        self._train = train
        self._begin = begin
        self.description = description
        self.every_token_counts = not isinstance(windows, ConversationSamples)

    @property
    def fingerprint(self) -> str:
        """Hash of corpus, tokenizer and split. The caller compares it with `data.fingerprint`."""
        return self.description.fingerprint

    @property
    def tokenizer(self) -> Tokenizer:
        """The tokenizer of the corpus."""
        return self._corpus.tokenizer

    def held_out(self) -> list[Passage]:
        """Return hashes of the held-out text."""
        return passages(self._corpus.ids, self._windows)

    def locate(self, held_out: Sequence[Passage]) -> str:
        """Return `checkpoint.held_out` for what an earlier run has held out; empty if this corpus has none of it."""
        return locate(held_out, self._corpus.ids, self._windows)

    def microbatch(self, step: int, index: int) -> Int32:
        """Return token ids of shape [B, T + 1] for training microbatch `index` of `step`, both counted from 0."""
        begin, train = self._begin, self._train
        assert step >= begin.step, (step, begin)
        assert 0 <= index < train.num_microbatches, (index, train.num_microbatches)
        first = begin.sample + ((step - begin.step) * train.num_microbatches + index) * train.microbatch_size
        return self._samples("train", first, self._windows.train, self._windows.train_sample)

    def validation(self, index: int) -> Int32:
        """Return token ids of shape [B, T + 1] for held-out microbatch `index`, counted from 0.

        The order is the same in every validation, and starts again after the last held-out window. Conversations
        may be few and unequal, so repeated ones do not count. Raises DataError when `data.holdout` is 0.
        """
        assert index >= 0, index
        if not self._windows.validation:
            raise DataError("data.holdout is 0, so there is nothing to validate on; set it above 0.")
        first, held = index * self._train.microbatch_size, self._windows.validation
        samples = self._samples("validate", first % held, held, self._windows.validation_sample)
        if not self.every_token_counts:
            repeated = samples[max(0, held - first) :]
            repeated[:] = ~plain_ids(repeated)
        return samples

    def _samples(self, purpose: str, first: int, windows: int, read: Callable[[Tokens, int], Tokens]) -> Int32:
        """Return samples `first` .. `first` + B - 1 of an infinite sequence of epochs over `windows`."""
        out = np.empty((self._train.microbatch_size, self._train.seq_len + 1), dtype=np.int32)
        for row, sample in zip(out, range(first, first + len(out)), strict=True):
            epoch, position = divmod(sample, windows)
            row[:] = read(self._corpus.ids, self._order(purpose, epoch, windows)(position))
        return out

    def _order(self, purpose: str, epoch: int, windows: int) -> Permutation:
        return Permutation(windows, f"{purpose} {self._train.seed} {epoch if purpose == 'train' else 0}")


@dataclass(frozen=True)
class OpenTokens:
    """Implements `actors.interface.token_source.TokenSourceOpener`; picklable."""

    data: DataConfig
    train: TrainConfig
    begin: FirstSample = FirstSample()

    def __call__(self) -> CorpusTokens:
        """Open the corpus, after tokenising it if it is not in this machine's cache. Raises DataError."""
        return self.open(lambda: None)

    def open(self, on_build: Callable[[], None]) -> CorpusTokens:
        """The same; `on_build` is called before the corpus is tokenised, which may take long."""
        if self.train.validate_every and not self.data.holdout:
            raise DataError(
                f"data.holdout is 0, but train.validate_every is {self.train.validate_every}: set data.holdout above 0 "
                "or train.validate_every to 0."
            )
        corpus = open_tokenised(self.data, on_build)
        planned, copies = self._planned(corpus), Copies(corpus.record.copies)
        if not is_enough(without_leaks(planned, corpus.repeats), planned):
            once = without_copies(corpus, self.data)
            with suppress(DataError):  # too small
                planned, corpus, copies = self._planned(once), once, replace(copies, left_out=True)
        if self.begin.held_out:
            planned = with_held_out(planned, self.begin.held_out, corpus.record.tokens)
        windows = without_leaks(planned, corpus.repeats)
        if planned.validation and not windows.validation:
            windows, copies = planned, replace(copies, leak=True)
        copies = replace(copies, unused=planned.validation - windows.validation)
        return CorpusTokens(corpus, windows, self.train, self.begin, _description(corpus, windows, self.data, copies))

    def _planned(self, corpus: Tokenised) -> Samples:
        seq_len, holdout, source = self.train.seq_len, self.data.holdout, self.data.source
        if corpus.index is None:
            return plan_windows(corpus.record.tokens, seq_len, holdout, source)
        return plan_conversations(corpus.index, seq_len, holdout, corpus.tokenizer.separator or 0, source)


def tokens_opener(data: DataConfig, train: TrainConfig, begin: FirstSample) -> TokenSourceOpener:
    """Return what opens the corpus in a participant's process."""
    return _no_tokens if data.source == NO_CORPUS else OpenTokens(data, train, begin)


def _no_tokens() -> None:
    """Open the corpus of a site that has none."""


def describe(data: DataConfig, train: TrainConfig, on_build: Callable[[], None] = lambda: None) -> DataDescription:
    """Open the corpus and return its description; see `OpenTokens.open`. Raises DataError."""
    return OpenTokens(data, train).open(on_build).description


def _description(corpus: Tokenised, windows: Samples, data: DataConfig, copies: Copies) -> DataDescription:
    record = corpus.record
    return DataDescription(
        fingerprint=data_fingerprint(record.fingerprint, windows.seq_len, data.holdout),
        tokenizer=corpus.tokenizer.fingerprint,
        vocab_size=record.vocab_size,
        tokens=record.tokens,
        train_windows=windows.train,
        validation_windows=windows.validation,
        documents=record.documents,
        bytes=record.bytes,
        beginning=_beginning(corpus, windows),
        conversations=windows.counts if isinstance(windows, ConversationSamples) else None,
        has_own_template="chat_template" in record.tokenizer_settings,
        notes=corpus.notes,
        has_separator=corpus.tokenizer.separator is not None,
        copies=copies,
    )


def _beginning(corpus: Tokenised, windows: Samples) -> str:
    """Return the first text as the model gets it: with unknown tokens, but without the other special ones."""
    tokenizer, shown = corpus.tokenizer, corpus.ids[:_BEGINNING_TOKENS]
    if isinstance(windows, ConversationSamples):
        first = windows.train_sample(corpus.ids, 0)
        shown = first[first >= 0][:_BEGINNING_TOKENS]
    if isinstance(tokenizer, SubwordTokenizer) and tokenizer.unknown not in (None, tokenizer.separator):
        plain = [token for token in shown if token == tokenizer.unknown or token not in tokenizer.special_ids]
        return tokenizer.decode(plain, special=True)
    return tokenizer.decode(shown)
