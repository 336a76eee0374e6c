"""Maps the number of a sample to its token ids, for one corpus (`CorpusTokens`) or a weighted mix (`MixedTokens`).

`source.py` builds these objects, and a participant that has the data asks them for microbatches. A sample has T + 1
tokens, where T is `train.seq_len`: a *window* of running text (`windows.py`), or padded conversations. A token that
does not count in the loss is stored as `~id`. A held-out sample is *clean* if training does not see its text through an
equal document (`leaks.py`). A resumed run may have *lengthened* its rows by raising T (`longer_rows.py`).
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from dataclasses import replace
from fractions import Fraction
from functools import cached_property, partial

import numpy as np

from actors.interface.counted_tokens import plain_ids
from orchestrator.data.config import DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import (
    data_fingerprint,
    mixed_fingerprint,
    with_given_order,
    with_packing,
)
from orchestrator.data.rows.documents import TokenRow
from orchestrator.data.samples.conversations import (
    ConversationSamples,
    Numbers,
    PackedSamples,
)
from orchestrator.data.samples.description import Copies, DataDescription
from orchestrator.data.samples.kept import Passage, locate, passages
from orchestrator.data.samples.leaks import Samples, first_tokens, without_leaks
from orchestrator.data.samples.longer_rows import Epochs, Rows, joined
from orchestrator.data.samples.microbatches import FirstSample, Microbatches
from orchestrator.data.samples.mix import taken, turn
from orchestrator.data.samples.permutation import Permutation
from orchestrator.data.samples.places import SampleSpans
from orchestrator.data.samples.shard_split import ShardSplit
from orchestrator.data.stored.opening import CorpusIds, checked_tokenizer
from orchestrator.data.tokens.column_store import common_columns
from orchestrator.data.tokens.id_store import Tokens, TokenSequence
from orchestrator.data.tokens.tokenised import Tokenised
from orchestrator.data.tokens.tokenizer import SubwordTokenizer, Tokenizer
from sharding.columns import Column
from sharding.train_config import TrainConfig

_BEGINNING_TOKENS = 200
"""The number of tokens that are decoded to show a user what the run trains on."""
_SEARCHED_TOKENS = 2**28
"""The most ids outside the cache in which held-out text is hashed or searched for. With more, or at a URL, that would
read too much."""


class CorpusTokens(Microbatches):
    """Implements `actors.interface.token_source.TokenSource`.

    Sample n is window `permutation(n mod N)` of the N training windows. Seed and epoch n // N determine the
    permutation. So each epoch has every window once, and a sample depends only on the corpus and the run's settings,
    not on the process or on earlier calls.

    In a corpus of conversations, each one takes the place of a window, and tokens that do not count are `~id`.

    What training does not need is read on first use, and may raise DataError then.

    Validation takes the first of these that the run has: the stored rows of an earlier training (`validation_set`), the
    source `data.validation` (`validated_on`), the clean held-out samples (`_clean`), or all held-out samples
    (`_planned`). `source.py` sets the first two after construction.

    Args:
        corpus: the token ids.
        windows: the division into training and held-out samples, at the run's first `seq_len`.
        train: the run's training settings.
        begin: the run's first step and sample.
        description: the summary of the data, if the caller has it already. Leaks are then not looked for.
        data: the settings of this source.
        copies: what was done about equal documents.
        split: for remote shards, the clean samples that the driver has found (`shard_split.py`).
    """

    def __init__(
        self,
        corpus: CorpusIds,
        windows: Samples,
        train: TrainConfig,
        begin: FirstSample,
        description: DataDescription | None = None,
        data: DataConfig | None = None,
        copies: Copies | None = None,
        split: ShardSplit | None = None,
    ) -> None:
        super().__init__(train, begin, is_remote=corpus.is_remote)
        self._corpus = corpus
        self._planned = windows
        self._split = split
        # The sequence of lengthened rows, by the sample numbers at which the rows were lengthened.
        self._longer: dict[tuple[int, ...], Epochs] = {}
        self._packed: PackedSamples | None = None
        self.validated_on: CorpusTokens | None = None
        """The samples of `data.validation`."""
        self._data = data or DataConfig()
        self._copies = copies or Copies()
        self.every_token_counts = not isinstance(windows, ConversationSamples)
        self.may_wait = not isinstance(corpus.ids, np.ndarray)
        self.fingerprint = data_fingerprint(corpus.record.fingerprint, windows.seq_len, self._data.holdout)
        """Hash of corpus, tokenizer and split. The caller compares it with `data.fingerprint`."""
        if not self._data.shuffle:
            self.fingerprint = with_given_order(self.fingerprint)
        if description is not None:  # then nothing is left to find out
            self.description = description
            self.fingerprint = description.fingerprint
            self._clean = windows

    def pack(self) -> None:
        """Put several conversations into each training sample, if any two fit into one."""
        planned = self._planned
        if not isinstance(planned, ConversationSamples):
            return
        packed = PackedSamples(planned, keeps_order=not self._data.shuffle)
        if packed.train < planned.train:
            self._packed = packed
            self.fingerprint = with_packing(self.fingerprint)

    @property
    def corpus(self) -> CorpusIds:
        """The token ids."""
        return self._corpus

    @property
    def corpora(self) -> list[TokenSequence]:
        """The token ids of each source."""
        return [self._corpus.ids]

    @cached_property
    def tokenizer(self) -> Tokenizer:
        """The tokenizer of the corpus."""
        return checked_tokenizer(self._corpus, self._data)

    @cached_property
    def _clean(self) -> Samples:
        """The planned samples with only the clean held-out ones, of which there may be none."""
        if not self._planned.validation:  # the table of shards is large, and would be downloaded
            return self._planned
        return without_leaks(self._planned, self._corpus.repeats)

    @property
    def _windows(self) -> Samples:
        """The planned samples, without the held-out ones that training sees through an equal document."""
        return self._clean if self._clean.validation else self._planned

    @property
    def _clean_count(self) -> int:
        """The number of clean held-out samples. A stored split has it, which saves reading the table of repeats."""
        return self._clean.validation if self._split is None else self._split.clean

    @property
    def leaves_out_copies(self) -> bool:
        """Whether only the first one of equal documents is used."""
        return self._copies.left_out

    def clean_samples(self, count: int) -> tuple[int, list[int]]:
        """Return the number of clean held-out samples, and the first `count` of them, as `ShardSplit` stores them."""
        clean = self._clean.validation
        if not clean:
            return 0, []
        order = Permutation(clean, f"validate {self._train.validation_seed} 0")
        starts = first_tokens(self._clean)[[order(number) for number in range(min(count, clean))]]
        return clean, np.searchsorted(first_tokens(self._planned), starts).tolist()

    @cached_property
    def description(self) -> DataDescription:
        """Size and kind of the data."""
        record = self._corpus.record
        windows = self._planned
        held = self._clean_count or windows.validation
        leak = bool(windows.validation) and not self._clean_count
        return DataDescription(
            fingerprint=self.fingerprint,
            tokenizer=self.tokenizer.fingerprint,
            vocab_size=record.vocab_size,
            tokens=record.tokens,
            # The windows were planned at the run's first length. Convert their number to today's length, rounding up.
            train_windows=-(-windows.train * self._train.row_lengths[0] // self._train.seq_len),
            packed_rows=self._packed.train if self._packed else 0,
            validation_windows=held,
            documents=record.documents,
            bytes=record.bytes,
            beginning=_beginning(self._corpus, self.tokenizer, windows),
            conversations=windows.counts if isinstance(windows, ConversationSamples) and record.conversations else None,
            has_own_template="chat_template" in self.tokenizer.settings,
            notes=self._corpus.notes,
            has_separator=self.tokenizer.separator is not None,
            separator=self.tokenizer.separator,
            copies=replace(self._copies, leak=leak, unused=windows.validation - held),
            has_given_ids=record.has_given_ids,
            has_pairs=self._train.has_pairs,
            columns=tuple(map(Column.parse, record.columns)),
            row_noun=record.row_noun,
        )

    def padding_share(self) -> float:
        """Return the share of an epoch's tokens that only fill its rows. Steps count them, as they are computed."""
        planned = self._planned
        if not isinstance(planned, ConversationSamples):
            return 0.0
        lengths = self._packed.row_lengths() if self._packed else planned.trained[:, 1]
        return 1 - float(np.minimum(lengths, planned.seq_len).mean()) / self._train.seq_len

    def held_out(self) -> list[Passage]:
        """Return hashes of the held-out text."""
        return passages(self._corpus.ids, self._windows) if self._can_be_searched else []

    def locate(self, held_out: Sequence[Passage]) -> str:
        """Return `checkpoint.held_out` for what an earlier run has held out; empty if this corpus has none of it."""
        return locate(held_out, self._corpus.ids, self._windows) if self._can_be_searched else ""

    @property
    def _can_be_searched(self) -> bool:
        return not self.may_wait or (not self.is_remote and self._corpus.record.tokens <= _SEARCHED_TOKENS)

    def train_sample(self, number: int) -> Tokens:
        """Return a sample of the infinite sequence of epochs, shape [T + 1]."""
        return self._sample(number, self._train.lengthened_at)

    def sample_in_mix(self, number: int, lengthened_at: Iterable[int]) -> Tokens:
        """Return `train_sample` for a source in a mix.

        `lengthened_at` has the number of samples that this source had given at each lengthening of the rows.
        """
        return self._sample(number, tuple(lengthened_at)) if self._train.earlier_rows else self.train_sample(number)

    def _epochs(self) -> Epochs:
        planned = self._packed or self._planned
        rows = Rows(self._planned.seq_len, planned.train, partial(planned.train_sample, self._corpus.ids))
        return Epochs(rows, rows, f"train {self._train.seed}", shuffles=self._data.shuffle)

    def _sample(self, number: int, lengthened_at: tuple[int, ...]) -> Tokens:
        epochs = self._epochs()
        if not lengthened_at or isinstance(self._planned, ConversationSamples):
            return self._padded(epochs.sample(number))
        if lengthened_at not in self._longer:
            for first, length in zip(lengthened_at, self._train.row_lengths[1:], strict=True):
                epochs = epochs.lengthened(first, length, self._corpus.separator)
            self._longer[lengthened_at] = epochs
        return self._longer[lengthened_at].sample(number)

    def _padded(self, sample: Tokens) -> Tokens:
        """Pad a sample to today's length. Conversations are not joined when the rows of a run are lengthened."""
        lacking = self._train.seq_len - self._train.row_lengths[0]
        return np.pad(sample, (0, lacking), constant_values=~(self._corpus.separator or 0)) if lacking else sample

    def validation_sample(self, number: int) -> Tokens:
        """Return a held-out sample, shape [T + 1].

        The order starts again after the last one. Conversations may be few and unequal, so repeated ones do not count.
        """
        if self.validated_on is not None:
            return self.validated_on.sample_once(number)
        if not self._train.earlier_rows or isinstance(self._planned, ConversationSamples):
            return self._padded(self._held_out_sample(number))
        rows = Rows(self._planned.seq_len, sys.maxsize, self._held_out_sample)  # no other text is unseen for certain
        return joined(rows, range(rows.count), number, self._train.seq_len, self._corpus.separator)

    def _held_out_sample(self, number: int) -> Tokens:
        """Return a held-out sample at the run's first length. In a repeated conversation, no token counts."""
        samples, place = self._held_out_place(number)
        sample = samples.validation_sample(self._corpus.ids, place)
        is_first_time = number < (self._clean_count or self._planned.validation)
        return sample if self.every_token_counts or is_first_time else ~plain_ids(sample)

    def _held_out_place(self, number: int) -> tuple[Samples, int]:
        """Return the `Samples` that have held-out sample `number`, and its index there. Clean ones are preferred."""
        held = self._clean_count or self._planned.validation
        if not held:
            raise DataError("data.holdout is 0, so there is nothing to validate on; set it above 0.")
        order = Permutation(held, f"validate {self._train.validation_seed} 0")
        # A stored split lists the first clean samples, so the table of repeats need not be read for them.
        if self._split is not None and number % held < len(self._split.samples):
            return self._planned, self._split.samples[number % held]
        if self._clean_count in (0, self._planned.validation):
            return self._planned, order(number % held)
        return self._clean, order(number % held)

    def train_rows(self, number: int) -> list[TokenRow]:
        """Return the rows in `train_sample`, with their columns."""
        assert isinstance(self._planned, ConversationSamples)
        sample = self._epochs().row(number)
        return self._rows_at(self._packed.places(sample) if self._packed else self._planned.trained[[sample]])

    def validation_rows(self, number: int) -> list[TokenRow]:
        """Return the rows in `validation_sample`, with their columns."""
        if self.validated_on is not None:
            return self.validated_on.train_rows(number)
        samples, place = self._held_out_place(number)
        assert isinstance(samples, ConversationSamples)
        return self._rows_at(samples.held[[place]])

    def spans(self, number: int, *, held_out: bool) -> SampleSpans | None:
        """Return where a sample is. That is not known of a pair, nor of text whose rows were lengthened."""
        if held_out and self.validated_on is not None:
            return self.validated_on.spans(number, held_out=False)
        if self._train.has_pairs or (self._train.earlier_rows and self.every_token_counts):
            return None
        samples, place = self._held_out_place(number) if held_out else (self._planned, self._epochs().row(number))
        if not isinstance(samples, ConversationSamples):
            start = samples.validation_start(place) if held_out else samples.train_start(place)
            spans = [[start, samples.seq_len + 1]]
        elif self._packed and not held_out:
            spans = self._packed.places(place).tolist()
        else:
            spans = (samples.held if held_out else samples.trained)[[place]].tolist()
        return SampleSpans(self._corpus, self._data, spans, self.leaves_out_copies)

    def _rows_at(self, places: Numbers) -> list[TokenRow]:
        """Return the rows with these first tokens and lengths."""
        corpus = self._corpus
        assert isinstance(corpus, Tokenised)
        rows = []
        for start, length in places.tolist():
            number = int(np.searchsorted(self._row_ends, start, "right"))
            tokens = slice(start, start + length)
            values = {
                column.type.name: column.values[tokens if column.is_of_tokens else number] for column in corpus.columns
            }
            rows.append(TokenRow(corpus.ids[tokens], f"{self._data.source}, document {number + 1}", values))
        return rows

    @cached_property
    def _row_ends(self) -> Numbers:
        assert self._corpus.index is not None
        return np.cumsum(self._corpus.index[:, 0], dtype=np.int64)

    def sample_once(self, number: int) -> Tokens:
        """Return a sample of a source that is only validated on. Repeated conversations do not count."""
        sample = self.sample_in_mix(number, (0 for _ in self._train.lengthened_at))
        return sample if self.every_token_counts or number < self._planned.train else ~plain_ids(sample)


class MixedTokens(Microbatches):
    """Implements `TokenSource` for several sources, which take turns by `mix.turn`, in training and in validation.

    Each goes through its own epochs and holds out its own share. The order in which they are named does not matter.
    """

    def __init__(
        self, parts: Sequence[tuple[str, Fraction, CorpusTokens]], train: TrainConfig, begin: FirstSample
    ) -> None:
        sources = [tokens for _, _, tokens in parts]
        super().__init__(train, begin, is_remote=any(tokens.is_remote for tokens in sources))
        # Sorting makes the turns independent of the order in which the sources are named.
        ordered = sorted(parts, key=lambda part: (part[1], part[2].fingerprint))
        self._parts = parts
        self._shares = [share for _, share, _ in ordered]
        self._sources = [tokens for _, _, tokens in ordered]
        self.validated_on: CorpusTokens | None = None
        self.every_token_counts = all(tokens.every_token_counts for tokens in sources)
        self.may_wait = any(tokens.may_wait for tokens in sources)
        self.fingerprint = mixed_fingerprint([(str(share), tokens.fingerprint) for _, share, tokens in ordered])

    @property
    def corpora(self) -> list[TokenSequence]:
        """The token ids of each source."""
        return [tokens.corpus.ids for tokens in self._sources]

    @property
    def sources(self) -> list[CorpusTokens]:
        """The samples of each source."""
        return self._sources

    @property
    def shares(self) -> list[Fraction]:
        """The share of each of `sources`."""
        return self._shares

    @property
    def tokenizer(self) -> Tokenizer:
        """The tokenizer of all sources, with the chat template of the conversations."""
        return min(self._sources, key=lambda tokens: tokens.every_token_counts).tokenizer

    @cached_property
    def description(self) -> DataDescription:
        """The sums of all sources, and each of them."""
        parts = tuple((name, float(share), tokens.description) for name, share, tokens in self._parts)
        sources = [source for _, _, source in parts]
        is_packed = any(source.packed_rows for source in sources)
        return replace(
            sources[0],
            fingerprint=self.fingerprint,
            tokens=sum(source.tokens for source in sources),
            train_windows=sum(source.train_windows for source in sources),
            packed_rows=sum(source.samples for source in sources) if is_packed else 0,
            validation_windows=sum(source.validation_windows for source in sources),
            documents=sum(source.documents for source in sources),
            bytes=sum(source.bytes for source in sources),
            conversations=next((source.conversations for source in sources if source.conversations), None),
            has_given_ids=any(source.has_given_ids for source in sources),
            parts=parts,
            columns=common_columns((name, source.columns) for name, _, source in parts),
        )

    def padding_share(self) -> float:
        """Return the share of the tokens that only fill rows, over all sources."""
        return sum(float(share) * tokens.padding_share() for _, share, tokens in self._parts)

    def held_out(self) -> list[Passage]:
        """Return nothing: what a source holds out does not depend on the weights or on the other sources."""
        return []

    def locate(self, held_out: Sequence[Passage]) -> str:
        """Return nothing: `checkpoint.held_out` has places in one corpus."""
        return ""

    def train_sample(self, number: int) -> Tokens:
        """Return a sample to train on, shape [T + 1]."""
        source, number_in_source = turn(self._shares, number)
        lengthened_at = (taken(self._shares, first)[source] for first in self._train.lengthened_at)
        return self._sources[source].sample_in_mix(number_in_source, lengthened_at)

    def validation_sample(self, number: int) -> Tokens:
        """Return a held-out sample, shape [T + 1]."""
        if self.validated_on is not None:
            return self.validated_on.sample_once(number)
        shares, sources = self._validating
        source, number_in_source = turn(shares, number)
        return sources[source].validation_sample(number_in_source)

    def train_rows(self, number: int) -> list[TokenRow]:
        """Return the rows in `train_sample`, with their columns."""
        source, number_in_source = turn(self._shares, number)
        return self._sources[source].train_rows(number_in_source)

    def validation_rows(self, number: int) -> list[TokenRow]:
        """Return the rows in `validation_sample`, with their columns."""
        if self.validated_on is not None:
            return self.validated_on.train_rows(number)
        shares, sources = self._validating
        source, number_in_source = turn(shares, number)
        return sources[source].validation_rows(number_in_source)

    def spans(self, number: int, *, held_out: bool) -> SampleSpans | None:
        """Return where a sample is in its source."""
        if held_out and self.validated_on is not None:
            return self.validated_on.spans(number, held_out=False)
        shares, sources = self._validating if held_out else (self._shares, self._sources)
        source, number_in_source = turn(shares, number)
        return sources[source].spans(number_in_source, held_out=held_out)

    @cached_property
    def _validating(self) -> tuple[list[Fraction], list[CorpusTokens]]:
        """The sources that hold something out, with their shares among these."""
        pairs = list(zip(self._shares, self._sources, strict=True))
        pairs = [pair for pair in pairs if pair[1].description.validation_windows] or pairs
        total = sum(share for share, _ in pairs)
        return [share / total for share, _ in pairs], [tokens for _, tokens in pairs]


def _beginning(corpus: CorpusIds, tokenizer: Tokenizer, windows: Samples) -> str:
    """Return the first text as the model gets it: with unknown tokens, but without the other special ones."""
    shown = corpus.ids[:_BEGINNING_TOKENS]
    if isinstance(windows, ConversationSamples):
        first = windows.train_sample(corpus.ids, 0)
        shown = first[first >= 0][:_BEGINNING_TOKENS]
    if isinstance(tokenizer, SubwordTokenizer) and tokenizer.unknown not in (None, tokenizer.separator):
        plain = [token for token in shown if token == tokenizer.unknown or token not in tokenizer.special_ids]
        return tokenizer.decode(plain, special=True)
    return tokenizer.decode(shown)
