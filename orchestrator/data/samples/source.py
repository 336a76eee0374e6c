"""The source of microbatches for participants: (step, index) -> token ids."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from fractions import Fraction
from functools import cached_property
from itertools import islice
from pathlib import Path

import numpy as np

from actors.interface.counted_tokens import plain_ids
from actors.interface.token_source import TokenSourceOpener
from actors.steps.core.setup import TrainConfig
from orchestrator.data.config import NO_CORPUS, DataConfig
from orchestrator.data.corpus.pairs import PAIR_FIELD, no_pair
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import (
    data_fingerprint,
    lesson_fingerprint,
    mixed_fingerprint,
    with_packing,
    with_validation,
)
from orchestrator.data.lessons.lesson import Lesson, LessonPlan
from orchestrator.data.lessons.rows import fitted, rows_of
from orchestrator.data.notes import Notes
from orchestrator.data.row_lines import row_lines
from orchestrator.data.samples.conversations import (
    ConversationCounts,
    ConversationSamples,
    one_text,
    plan_conversations,
)
from orchestrator.data.samples.kept import Passage, locate, passages, with_held_out
from orchestrator.data.samples.leaks import Samples, is_enough, without_leaks
from orchestrator.data.samples.microbatches import FirstSample as FirstSample
from orchestrator.data.samples.microbatches import Microbatches
from orchestrator.data.samples.mix import shares_of, turn
from orchestrator.data.samples.packing import PackedSamples
from orchestrator.data.samples.pairs import PairSamples, plan_pairs
from orchestrator.data.samples.permutation import Permutation
from orchestrator.data.samples.windows import plan_windows
from orchestrator.data.stored.kept_tokens import ValidationSet, find_kept
from orchestrator.data.stored.opening import CorpusIds, checked_tokenizer, leaving_out_copies, open_ids
from orchestrator.data.stored.shards import find_shards
from orchestrator.data.stored.shared_tokens import shared_data
from orchestrator.data.tokens.id_store import Tokens, TokenSequence
from orchestrator.data.tokens.tokenised import Tokenised, tokenise_like
from orchestrator.data.tokens.tokenizer import SubwordTokenizer, Tokenizer
from sharding.plan.pairs import NO_PAIR, held_out_pair, trained_pair

_BEGINNING_TOKENS = 200
"""Decoded to show a user what the run trains on."""
_SEARCHED_TOKENS = 2**28
"""The largest number of ids outside the cache. With more, or at a URL, held-out text is not hashed or searched: that
reads too much."""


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
    has_given_ids: bool = False
    """Whether a source has ids instead of text. Its documents and bytes are not known."""
    parts: tuple[tuple[str, float, DataDescription], ...] = ()
    """Of a mix: each source, with its share of the samples."""
    has_pairs: bool = False
    """Whether each two documents, and each two samples, are a pair of a preference tuning."""
    validation: DataDescription | None = None
    """The description of `data.validation`, all of whose samples count as `train_windows`."""
    shared: int = 0
    """Its conversations that the training data have, too."""
    packed_rows: int = 0
    """The samples that `data.packing` has made of `train_windows` conversations; 0 without it."""
    lesson: LessonPlan | None = None
    """With `train.objective=teach`."""

    @property
    def samples(self) -> int:
        """The rows of one epoch."""
        return self.packed_rows or self.train_windows


class CorpusTokens(Microbatches):
    """Implements `actors.interface.token_source.TokenSource`.

    Sample n is window `permutation(n mod N)` of the N training windows. Seed and epoch n // N determine the
    permutation. So each epoch has every window once, and a sample depends only on the corpus and the run's settings,
    not on the process or on earlier calls.

    In a corpus of conversations, each one takes the place of a window, and tokens that do not count are `~id`.

    What training does not need is read on first use, and may raise DataError then.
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
    ) -> None:
        super().__init__(train, begin, is_remote=corpus.is_remote)
        self._corpus = corpus
        self._planned = windows
        self._packed: PackedSamples | None = None
        self.validated_on: CorpusTokens | None = None
        """The samples of `data.validation`."""
        self._data = data or DataConfig()
        self._copies = copies or Copies()
        self.every_token_counts = not isinstance(windows, ConversationSamples)
        self.may_wait = not isinstance(corpus.ids, np.ndarray)
        self.fingerprint = data_fingerprint(corpus.record.fingerprint, windows.seq_len, self._data.holdout)
        """Hash of corpus, tokenizer and split. The caller compares it with `data.fingerprint`."""
        if description is not None:  # then nothing is left to find out
            self.description = description
            self.fingerprint = description.fingerprint
            self._clean = windows

    def pack(self) -> None:
        """Put several conversations into each training sample, if any two fit into one."""
        planned = self._planned
        if isinstance(planned, ConversationSamples) and (packed := PackedSamples(planned)).train < planned.train:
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
        return without_leaks(self._planned, self._corpus.repeats)

    @property
    def _windows(self) -> Samples:
        """The planned samples, without the held-out ones that training sees through an equal document."""
        return self._clean if self._clean.validation else self._planned

    @cached_property
    def description(self) -> DataDescription:
        """Size and kind of the data."""
        record = self._corpus.record
        windows = self._windows
        planned = self._planned
        leak = bool(planned.validation) and not self._clean.validation
        return DataDescription(
            fingerprint=self.fingerprint,
            tokenizer=self.tokenizer.fingerprint,
            vocab_size=record.vocab_size,
            tokens=record.tokens,
            train_windows=windows.train,
            packed_rows=self._packed.train if self._packed else 0,
            validation_windows=windows.validation,
            documents=record.documents,
            bytes=record.bytes,
            beginning=_beginning(self._corpus, self.tokenizer, windows),
            conversations=windows.counts if isinstance(windows, ConversationSamples) and record.conversations else None,
            has_own_template="chat_template" in self.tokenizer.settings,
            notes=self._corpus.notes,
            has_separator=self.tokenizer.separator is not None,
            copies=replace(self._copies, leak=leak, unused=planned.validation - windows.validation),
            has_given_ids=record.has_given_ids,
            has_pairs=self._train.has_pairs,
        )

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
        rows = self._packed or self._planned
        epoch, position = divmod(number, rows.train)
        order = Permutation(rows.train, f"train {self._train.seed} {epoch}")
        return rows.train_sample(self._corpus.ids, order(position))

    def validation_sample(self, number: int) -> Tokens:
        """Return a held-out sample, shape [T + 1].

        The order starts again after the last one. Conversations may be few and unequal, so repeated ones do not count.
        """
        if self.validated_on is not None:
            return self.validated_on.sample_once(number)
        if not (held := self._windows.validation):
            raise DataError("data.holdout is 0, so there is nothing to validate on; set it above 0.")
        order = Permutation(held, f"validate {self._train.seed} 0")
        sample = self._windows.validation_sample(self._corpus.ids, order(number % held))
        return sample if self.every_token_counts or number < held else ~plain_ids(sample)

    def sample_once(self, number: int) -> Tokens:
        """Return a sample of a source that is only validated on. Repeated conversations do not count."""
        sample = self.train_sample(number)
        return sample if self.every_token_counts or number < self._planned.train else ~plain_ids(sample)


class PairTokens(CorpusTokens):
    """Implements `PairSource`. `sharding.plan.pairs` numbers the pairs, and says which one each sample belongs to."""

    @cached_property
    def _clean(self) -> Samples:
        return self._planned  # equal pairs have equal prompts, so they are on the same side

    @property
    def _can_be_searched(self) -> bool:
        return False

    def pairs(self, numbers: Sequence[int]) -> Tokens:
        """Return the chosen and the rejected sequence of each of these pairs, shape [B, T + 1]."""
        return np.array([self._side(pair, side) for pair in numbers for side in (0, 1)], np.int32)

    def train_sample(self, number: int) -> Tokens:
        """Return a sample of the infinite sequence of epochs, shape [T + 1]."""
        return self._side(trained_pair(self._train, number // 2), number % 2)

    def validation_sample(self, number: int) -> Tokens:
        """Return a held-out sample, shape [T + 1]. After the last one, no token counts."""
        return self._side(held_out_pair(self._train, number // 2), number % 2)

    def row_of(self, pair: int) -> int:
        """Return the number of a trained pair among the rows that were read."""
        assert isinstance(self._planned, PairSamples)
        assert self._corpus.index is not None
        return (
            int(np.searchsorted(np.cumsum(self._corpus.index[:, 0]), self._planned.trained[2 * pair, 0], "right")) // 2
        )

    def _side(self, pair: int, side: int) -> Tokens:
        ids = self._corpus.ids
        trained = self._train.pairs
        if pair == NO_PAIR:
            return ~plain_ids(self._planned.train_sample(ids, 0))
        if pair < trained:
            return self._planned.train_sample(ids, 2 * pair + side)
        if (own := self.validated_on) is not None:
            return own._planned.train_sample(own.corpus.ids, 2 * (pair - trained) + side)
        return self._planned.validation_sample(ids, 2 * (pair - trained) + side)


class MixedTokens(Microbatches):
    """Implements `TokenSource` for several sources, which take turns by `mix.turn`, in training and in validation.

    Each goes through its own epochs and holds out its own share. The order in which they are named does not matter.
    """

    def __init__(
        self, parts: Sequence[tuple[str, Fraction, CorpusTokens]], train: TrainConfig, begin: FirstSample
    ) -> None:
        sources = [tokens for _, _, tokens in parts]
        super().__init__(train, begin, is_remote=any(tokens.is_remote for tokens in sources))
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
    def tokenizer(self) -> Tokenizer:
        """That of all sources, with the chat template of the conversations."""
        return min(self._sources, key=lambda tokens: tokens.every_token_counts).tokenizer

    @cached_property
    def description(self) -> DataDescription:
        """The sums of all sources, and each of them."""
        parts = tuple((name, float(share), tokens.description) for name, share, tokens in self._parts)
        found = [one for _, _, one in parts]
        return replace(
            found[0],
            fingerprint=self.fingerprint,
            tokens=sum(one.tokens for one in found),
            train_windows=sum(one.train_windows for one in found),
            packed_rows=sum(one.samples for one in found) * any(one.packed_rows for one in found),
            validation_windows=sum(one.validation_windows for one in found),
            documents=sum(one.documents for one in found),
            bytes=sum(one.bytes for one in found),
            conversations=next((one.conversations for one in found if one.conversations), None),
            has_given_ids=any(one.has_given_ids for one in found),
            parts=parts,
        )

    def held_out(self) -> list[Passage]:
        """Return nothing: what a source holds out does not depend on the weights or on the other sources."""
        return []

    def locate(self, held_out: Sequence[Passage]) -> str:
        """Return nothing: `checkpoint.held_out` has places in one corpus."""
        return ""

    def train_sample(self, number: int) -> Tokens:
        """Return a sample to train on, shape [T + 1]."""
        source, own = turn(self._shares, number)
        return self._sources[source].train_sample(own)

    def validation_sample(self, number: int) -> Tokens:
        """Return a held-out sample, shape [T + 1]."""
        if self.validated_on is not None:
            return self.validated_on.sample_once(number)
        shares, sources = self._validating
        source, own = turn(shares, number)
        return sources[source].validation_sample(own)

    @cached_property
    def _validating(self) -> tuple[list[Fraction], list[CorpusTokens]]:
        """The sources that hold something out, with their shares among these."""
        pairs = list(zip(self._shares, self._sources, strict=True))
        pairs = [one for one in pairs if one[1].description.validation_windows] or pairs
        total = sum(share for share, _ in pairs)
        return [share / total for share, _ in pairs], [tokens for _, tokens in pairs]


class LessonTokens(MixedTokens):
    """Implements `TokenSource` for `train.objective=teach`. Its `sources` are the new ones, without repeats."""

    def __init__(
        self,
        parts: Sequence[tuple[str, CorpusTokens]],
        lesson: Lesson,
        train: TrainConfig,
        begin: FirstSample,
        fingerprint: str,
    ) -> None:
        trained = [max(1, one.trained) for one in lesson.plan.new]
        shared = zip(parts, trained, strict=True)
        super().__init__([(name, Fraction(rows, sum(trained)), one) for (name, one), rows in shared], train, begin)
        self.lesson = lesson
        self.fingerprint = fingerprint
        self.every_token_counts = False
        self.description = replace(self.description, lesson=lesson.plan)

    def train_sample(self, number: int) -> Tokens:
        """Return a sample to train on, shape [T + 1]. A run that resumes may have another size of microbatches."""
        return self.lesson.train_sample(number - self._begin.sample % self._train.microbatch_size)

    def validation_sample(self, number: int) -> Tokens:
        """Return a sample that is scored, shape [T + 1]."""
        return self.lesson.validation_sample(number)


@dataclass(frozen=True)
class OpenTokens:
    """Implements `actors.interface.token_source.TokenSourceOpener`; picklable."""

    data: DataConfig
    train: TrainConfig
    begin: FirstSample = field(default_factory=FirstSample)

    def __call__(self) -> CorpusTokens | MixedTokens:
        """Open the corpus, after tokenising it if it is not in this machine's cache. Raises DataError."""
        return self.open(lambda: None)

    def open(self, on_build: Callable[[], None]) -> CorpusTokens | MixedTokens:
        """The same; `on_build` is called before a corpus is tokenised, which may take long."""
        if self.train.teaches:
            return self._lesson(on_build)
        if self.data.validation:
            return self._with_validation(on_build)
        if self.data.kept_tokens and (rows := ValidationSet.load(Path(self.data.kept_tokens))) is not None:
            return self._with_validation_set(rows, on_build)
        if self.train.validate_every and not self.data.holdout:
            raise DataError(
                f"data.holdout is 0, but train.validate_every is {self.train.validate_every}: set data.holdout above 0 "
                "or train.validate_every to 0."
            )
        if self.train.has_pairs:
            return self._pairs(self.corpora(on_build)[0])
        return self._next_tokens(on_build)

    def _lesson(self, on_build: Callable[[], None]) -> LessonTokens:
        data = self.data
        train = self.train
        corpora = self.corpora(on_build)
        rows = (fitted(rows_of(one), train.seq_len) for one in corpora)
        sources = [replace(one, holdout=0.0, packing=False) for one, _ in data.sources()]
        parts = [(one.source, self._one(one, FirstSample(), on_build)) for one in sources]
        _check_mix([(name, tokens.corpus) for name, tokens in parts])
        new = list(islice(rows, len(sources)))
        ordinary = [row for some in islice(rows, len(data.ordinary)) for row in some]
        earlier = next(rows) if data.replay else []
        lesson = Lesson(new, earlier, ordinary, train, packs=data.packing, tested=next(rows, ()))
        sets = len(sources), len(data.ordinary), bool(data.replay)
        named = lesson_fingerprint(
            [one.record.fingerprint for one in corpora], f"{sets} {train.seq_len} {data.packing}"
        )
        return LessonTokens(parts, lesson, train, self.begin, named)

    def _next_tokens(self, on_build: Callable[[], None], held: Sequence[Passage] = ()) -> CorpusTokens | MixedTokens:
        """`held`: the text that is held out wherever a source has it."""
        sources = self.data.sources()
        if len(sources) == 1:
            return self._one(sources[0][0], self.begin, on_build, held)
        shares = shares_of([weight for _, weight in sources])
        parts = [
            (data.source, share, self._part(data, on_build, held))
            for (data, _), share in zip(sources, shares, strict=True)
        ]
        if self.data.holdout and not any(tokens.description.validation_windows for _, _, tokens in parts):
            self._one(sources[0][0], FirstSample(), on_build, held)  # it says how much more is needed
        _check_mix([(name, tokens.corpus) for name, _, tokens in parts])
        return MixedTokens(parts, self.train, self.begin)

    def _part(self, data: DataConfig, on_build: Callable[[], None], held: Sequence[Passage]) -> CorpusTokens:
        """Return one source of a mix. One that is too small to hold anything out is trained on whole."""
        try:
            return self._one(data, FirstSample(), on_build, held)
        except DataError:
            if not data.holdout:
                raise
            return self._one(replace(data, holdout=0.0), FirstSample(), on_build, held)

    def corpora(self, on_build: Callable[[], None]) -> list[CorpusIds]:
        """Return the ids of each source, of `lesson_sources`, and last of `data.validation`. No length changes them."""
        data = replace(self.data, field=PAIR_FIELD) if self.train.has_pairs else self.data
        found = [open_ids(one, on_build) for one, _ in data.sources()]
        for one in data.lesson_sources():
            kept = find_kept(one)
            found.append(tokenise_like(found[0].tokenizer, one, on_build) if kept is None else kept)
        if not data.validation:
            return found
        own = replace(data, source=data.validation, mix=[])
        with _about_validation():
            is_learned = data.tokenizer == "bpe" or not isinstance(found[0], Tokenised)
            is_text = is_learned and find_shards(own.source) is None and found[0].tokenizer_hash != "bytes"
            is_text &= find_kept(own) is None
            held = tokenise_like(found[0].tokenizer, own, on_build) if is_text else open_ids(own, on_build)
        if held.tokenizer_hash != found[0].tokenizer_hash:
            raise DataError(f"data.validation '{own.source}' has the ids of another tokenizer than the training data.")
        return [*found, held]

    def _with_validation(self, on_build: Callable[[], None]) -> CorpusTokens | MixedTokens:
        data = replace(self.data, validation="", holdout=0.0)
        train = replace(self.train, validate_every=0)
        tokens = OpenTokens(data, train, replace(self.begin, held_out="")).open(on_build)
        *trained, corpus = self.corpora(on_build)
        own = OpenTokens(replace(data, source=self.data.validation, mix=[]), replace(train, pairs=0))
        with _about_validation():
            held = (
                own._pairs(corpus)
                if train.has_pairs
                else CorpusTokens(corpus, own._planned(corpus, own.data), train, own.begin, data=own.data)
            )
        tokens.validated_on = held
        tokens.fingerprint = with_validation(tokens.fingerprint, held.fingerprint)
        tokens.every_token_counts &= held.every_token_counts
        tokens.may_wait |= held.may_wait
        shared = len(_conversation_hashes(corpus) & set().union(*map(_conversation_hashes, trained)))
        found = held.description
        tokens.description = replace(
            tokens.description, validation=found, validation_windows=found.train_windows, shared=shared
        )
        return tokens

    def _with_validation_set(self, rows: ValidationSet, on_build: Callable[[], None]) -> CorpusTokens | MixedTokens:
        whole = OpenTokens(replace(self.data, holdout=0.0), self.train, replace(self.begin, held_out=""))
        tokens = whole._next_tokens(on_build, [Passage(*one) for one in rows.held_out])
        tokens.validation_set = rows
        tokens.fingerprint = with_validation(tokens.fingerprint, digest(rows.name))
        tokens.every_token_counts = False  # the rows may be padded
        tokens.description = replace(
            tokens.description, fingerprint=tokens.fingerprint, validation_windows=len(rows.rows)
        )
        return tokens

    def _pairs(self, corpus: CorpusIds) -> PairTokens:
        data = self.data
        train = self.train
        if corpus.index is None or not isinstance(corpus, Tokenised) or corpus.record.has_given_ids:
            raise no_pair(f"data.source '{data.source}'")
        planned = plan_pairs(corpus.ids, corpus.index, train.seq_len, data.holdout, corpus.separator or 0, data.source)
        if not 0 < train.pairs <= planned.train // 2:  # the launcher has not counted them yet
            train = replace(train, pairs=planned.train // 2, held_out_pairs=planned.validation // 2)
        return PairTokens(corpus, planned, train, self.begin, data=data)

    def _one(
        self, data: DataConfig, begin: FirstSample, on_build: Callable[[], None], held: Sequence[Passage] = ()
    ) -> CorpusTokens:
        corpus = open_ids(data, on_build)
        planned = self._planned(corpus, data)
        copies = Copies(corpus.record.copies)
        open_once = leaving_out_copies(corpus, data)
        if open_once is not None and not is_enough(without_leaks(planned, corpus.repeats), planned):
            once = open_once()
            with suppress(DataError):  # too small
                planned, corpus, copies = self._planned(once, data), once, replace(copies, left_out=True)
        if begin.held_out:
            planned = with_held_out(planned, begin.held_out, corpus.record.tokens)
        if held and (ranges := CorpusTokens(corpus, planned, self.train, begin, data=data).locate(held)):
            planned = with_held_out(planned, ranges, corpus.record.tokens)
        tokens = CorpusTokens(corpus, planned, self.train, begin, data=data, copies=copies)
        if data.packing:
            tokens.pack()
        return tokens

    def _planned(self, corpus: CorpusIds, data: DataConfig) -> Samples:
        if corpus.index is None:
            if not data.holdout and 1 < corpus.record.tokens <= self.train.seq_len:  # a short note beside other data
                return one_text(corpus.record.tokens, self.train.seq_len, corpus.separator or 0)
            return plan_windows(corpus.record.tokens, self.train.seq_len, data.holdout, data.source)
        try:
            return plan_conversations(
                corpus.index, self.train.seq_len, data.holdout, corpus.separator or 0, data.source
            )
        except DataError as error:  # the notes say why so few are left
            raise DataError(" ".join([str(error), *islice(row_lines(corpus.notes), 1)])) from None


@contextmanager
def _about_validation() -> Iterator[None]:
    """Let errors name the setting that they are about."""
    try:
        yield
    except DataError as error:
        raise DataError(str(error).replace("data.source", "data.validation")) from None


def _conversation_hashes(corpus: CorpusIds) -> set[int]:
    """Return a hash of each conversation of a corpus in the cache."""
    if corpus.index is None or not isinstance(corpus.ids, np.ndarray):
        return set()
    return {hash(one.tobytes()) for one in np.split(np.asarray(corpus.ids), np.cumsum(corpus.index[:, 0])) if len(one)}


def _check_mix(corpora: Sequence[tuple[str, CorpusIds]]) -> None:
    first, model = corpora[0]
    seen = dict[str, str]()
    for name, corpus in corpora:
        if corpus.tokenizer_hash != model.tokenizer_hash:
            raise DataError(
                f"data.mix: '{first}' and '{name}' have different tokenizers; use one for all: data.tokenizer may name "
                "a folder of shards, and `bpe` would learn one for each source."
            )
        if corpus.record.fingerprint in seen:
            raise DataError(
                f"data.mix: '{seen[corpus.record.fingerprint]}' and '{name}' have the same data; name it once, with "
                "the sum of their weights."
            )
        seen[corpus.record.fingerprint] = name


def tokens_opener(data: DataConfig, train: TrainConfig, begin: FirstSample) -> TokenSourceOpener:
    """Return what opens the corpus in a participant's process."""
    if data.source != NO_CORPUS:
        return OpenTokens(data, train, begin)
    return OpenSharedTokens(Path(data.kept_tokens), train, begin) if data.kept_tokens else _no_tokens


@dataclass(frozen=True)
class OpenSharedTokens:
    """Implements `TokenSourceOpener` for a member of a club, to whom the others send the tokens."""

    folder: Path
    train: TrainConfig
    begin: FirstSample
    may_arrive: bool = True

    def __call__(self) -> CorpusTokens | MixedTokens | None:
        """Open them; return None until they are here. Raises DataError."""
        data = shared_data(self.folder)
        return None if data is None else OpenTokens(data, self.train, self.begin)()


def _no_tokens() -> None:
    """Open the corpus of a site that has none."""


def describe(data: DataConfig, train: TrainConfig, on_build: Callable[[], None] = lambda: None) -> DataDescription:
    """Open the corpus and return its description; see `OpenTokens.open`. Raises DataError."""
    return OpenTokens(data, train).open(on_build).description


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
