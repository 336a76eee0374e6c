"""Opens the data of a config as the source of a participant's microbatches.

`OpenTokens` is a picklable recipe, which the driver calls to describe the data, and each participant to read it. For
each source it opens the token ids (`stored/opening.py`), divides them into training and held-out samples, and wraps
them in `CorpusTokens`. It then combines the sources of a mix, and attaches `data.validation`. Lessons, preference pairs
and live sources are left to extensions. Throughout, `on_build` is called before tokenising, which may take long.

A run validates on one of three things: a held-out share of each source (`data.holdout`), a source of its own
(`_with_validation`), or the stored rows of an earlier training in `data.kept_tokens` (`_with_validation_set`). In a
resumed run, the data must have the recorded `data.fingerprint`. If they do not, `open` tries the ways in which earlier
releases have read them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from actors.interface.token_source import TokenSource, TokenSourceOpener
from orchestrator.data.addresses import is_off_this_machine
from orchestrator.data.config import NO_CORPUS, DataConfig
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.fingerprint import (
    covers_blocks,
    with_validation,
)
from orchestrator.data.migrations.readings import as_read_earlier, earlier_reading
from orchestrator.data.row_lines import row_lines
from orchestrator.data.rows.conversation_shapes import PAIR_FIELD
from orchestrator.data.samples.conversations import (
    one_text,
    plan_conversations,
)
from orchestrator.data.samples.corpus_tokens import CorpusTokens, MixedTokens
from orchestrator.data.samples.description import Copies, DataDescription
from orchestrator.data.samples.kept import Passage, with_held_out
from orchestrator.data.samples.leaks import Samples, is_enough, without_leaks
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.mix import shares_of
from orchestrator.data.samples.shard_split import ShardSplit, find_split, split_key
from orchestrator.data.samples.steered import SteeredTokens
from orchestrator.data.samples.windows import plan_windows
from orchestrator.data.stored.kept_tokens import VALIDATION, ValidationSet, find_kept
from orchestrator.data.stored.opening import CorpusIds, leaving_out_copies, open_ids
from orchestrator.data.stored.shards import Shards, find_shards
from orchestrator.data.stored.source_digest import open_signed
from orchestrator.data.tokens.column_store import ColumnTypes, common_columns
from orchestrator.data.tokens.tokenised import Tokenised, tokenise_like
from sharding.columns import Column, columns_of
from sharding.extensions import Hook
from sharding.plan.steering import Steering
from sharding.train_config import TrainConfig

_OPEN_LIVE_ROWS: Hook[Callable[[str, int, float], TokenSourceOpener]] = Hook("actors", "live_rows", "OpenLiveRows")
_OPEN_SHARED_TOKENS: Hook[Callable[[Path, TrainConfig, FirstSample, str], TokenSourceOpener]] = Hook(
    "orchestrator", "versions.shared_tokens", "OpenSharedTokens"
)
"""Opens the tokens that other participants send to a site without a corpus."""
_OPEN_LESSON: Hook[Callable[[OpenTokens, Callable[[], None]], MixedTokens]] = Hook(
    "orchestrator", "lesson_tokens", "open_lesson"
)
_OPEN_PAIRS: Hook[Callable[[CorpusIds, DataConfig, TrainConfig, FirstSample], CorpusTokens]] = Hook(
    "orchestrator", "pair_tokens", "open_pairs"
)


@dataclass(frozen=True)
class OpenTokens:
    """Implements `actors.interface.token_source.TokenSourceOpener`; picklable."""

    data: DataConfig
    train: TrainConfig
    begin: FirstSample = field(default_factory=FirstSample)
    adds_ends: bool = True
    """Whether an end token is added after each document, in files of token ids that mark ends only in their index."""

    @property
    def _columns(self) -> tuple[str, ...]:
        """The names of the columns that are read. Their types in `train.columns` may not be known yet."""
        return tuple(column.name for column in columns_of(self.train))

    def __post_init__(self) -> None:
        if self.data.is_live:
            raise DataError(f"{self.data.named} is a live source, which has rows only while a run trains.")

    def __call__(self) -> CorpusTokens | MixedTokens:
        """Open the corpus, after tokenising it if it is not in this machine's cache. Raises DataError."""
        return self.open(lambda: None)

    def open(self, on_build: Callable[[], None]) -> CorpusTokens | MixedTokens:
        """Open the corpus. `on_build` is called before it is tokenised, which may take long. Raises DataError."""
        tokens = self._open(on_build)
        if self.data.fingerprint in ("", tokens.fingerprint):
            return tokens
        earlier = as_read_earlier(self.data, self.train, self.data.fingerprint, partial(self.read_as, on_build))
        return tokens if earlier is None else earlier

    def read_as(self, on_build: Callable[[], None], data: DataConfig, adds_ends: bool) -> CorpusTokens | MixedTokens:
        """Open the corpus in exactly this way, whichever fingerprint that gives. Raises DataError."""
        return replace(self, data=data, adds_ends=adds_ends)._open(on_build)

    def _open(self, on_build: Callable[[], None]) -> CorpusTokens | MixedTokens:
        """Open the data in the way that the objective and the kind of validation call for."""
        if self.train.teaches:
            return _OPEN_LESSON.require("train.objective=teach")(self, on_build)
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

    def steered(self, tokens: TokenSource, steering: Steering) -> SteeredTokens:
        """Return the samples of a run that has changed its mix or step size, or skipped some; see `SteerableOpener`."""
        assert isinstance(tokens, CorpusTokens | MixedTokens)
        return SteeredTokens(tokens, steering, self.added_source)

    def added_source(self, entry: Mapping[str, Any], on_build: Callable[[], None] = lambda: None) -> CorpusTokens:
        """Open an entry of a changed mix. It holds nothing out, as validation stays the same. Raises DataError."""
        if self.data.urls_only and not is_off_this_machine(entry["source"]):
            raise DataError(
                f"the run's owner has added '{entry['source']}' to data.mix, which would be a file of this machine; "
                "a machine that joins with a ticket reads only URLs."
            )
        field = entry.get("field") or self.data.field
        data = replace(self.data, source=entry["source"], field=field, mix=[], validation="", holdout=0.0)
        # The entry has the fingerprint that the run's owner has signed. That of shards can be checked by their
        # manifest.
        if covers_blocks(signed := entry.get("fingerprint", "")):
            open_signed(data, signed)  # before anything else at that address is downloaded
        tokens = self.open_source(data, FirstSample(), on_build)
        # The owner may have signed the tokens as an earlier release has read them.
        if signed and signed != tokens.corpus.record.fingerprint and (earlier := earlier_reading(data)):
            opener = replace(self, adds_ends=self.adds_ends and earlier.adds_ends)
            return opener.open_source(earlier.data, FirstSample(), on_build)
        for wanted, stored in zip(
            columns_of(self.train), map(Column.parse, tokens.corpus.record.columns), strict=False
        ):
            if stored not in (wanted, replace(wanted, is_integer=True)):
                raise DataError(f"data.mix: '{data.source}' has the column {stored}, but the run has {wanted}.")
        return tokens

    def _next_tokens(self, on_build: Callable[[], None], held: Sequence[Passage] = ()) -> CorpusTokens | MixedTokens:
        """Open the source or the mix for next-token training. `held` is text to hold out wherever a source has it."""
        sources = self.data.sources()
        if len(sources) == 1:
            return self.open_source(sources[0][0], self.begin, on_build, held)
        shares = shares_of([weight for _, weight in sources])
        parts = [
            (data.source, share, self._part(data, on_build, held))
            for (data, _), share in zip(sources, shares, strict=True)
        ]
        if self.data.holdout and not any(tokens.description.validation_windows for _, _, tokens in parts):
            # No source is large enough to hold anything out. Opening the first raises an error that gives advice.
            self.open_source(sources[0][0], FirstSample(), on_build, held)
        check_mix([(name, tokens.corpus) for name, _, tokens in parts])
        return MixedTokens(parts, self.train, self.begin)

    def _part(self, data: DataConfig, on_build: Callable[[], None], held: Sequence[Passage]) -> CorpusTokens:
        """Return one source of a mix. One that is too small to hold anything out is trained on whole."""
        try:
            return self.open_source(data, FirstSample(), on_build, held)
        except DataError:
            if not data.holdout:
                raise
            return self.open_source(replace(data, holdout=0.0), FirstSample(), on_build, held)

    def corpora(self, on_build: Callable[[], None]) -> list[CorpusIds]:
        """Return the ids of each source, of `lesson_sources`, and last of `data.validation`, whatever `seq_len` is."""
        data = replace(self.data, field=PAIR_FIELD) if self.train.has_pairs else self.data
        corpora = [open_ids(source, on_build, self.adds_ends, self._columns) for source, _ in data.sources()]
        for source in data.lesson_sources():
            kept = find_kept(source)
            corpora.append(tokenise_like(corpora[0].tokenizer, source, on_build) if kept is None else kept)
        if not data.validation:
            return corpora
        validation = replace(data, source=data.validation, mix=[])
        with _about_validation():
            # A vocabulary that was learned, or that came with stored ids, cannot be made again from the settings. So a
            # validation that is still text is encoded with the first source's tokenizer.
            is_learned = data.tokenizer == "bpe" or not isinstance(corpora[0], Tokenised)
            is_text = is_learned and find_shards(validation.source) is None and corpora[0].tokenizer_hash != "bytes"
            is_text &= find_kept(validation) is None
            if is_text:
                held: CorpusIds = tokenise_like(corpora[0].tokenizer, validation, on_build, self._columns)
            else:
                held = open_ids(validation, on_build, self.adds_ends, self._columns)
        if held.tokenizer_hash != corpora[0].tokenizer_hash:
            raise DataError(
                f"data.validation '{validation.source}' has the ids of another tokenizer than the training data."
            )
        return [*corpora, held]

    def _with_validation(self, on_build: Callable[[], None]) -> CorpusTokens | MixedTokens:
        """Open the training data, and attach the samples of `data.validation` as its validation."""
        data = replace(self.data, validation="", holdout=0.0)
        train = replace(self.train, validate_every=0)
        # If a resume has added `data.validation`, the earlier share stays held out, so that the samples stay the same.
        begin = self.begin if data.earlier_holdout else replace(self.begin, held_out="")
        tokens = OpenTokens(replace(data, holdout=data.earlier_holdout), train, begin, self.adds_ends)._open(on_build)
        *trained, corpus = self.corpora(on_build)
        # The validation source is opened like a training source: all of its "training" samples are validated on.
        train = replace(train, seed=train.validation_seed)
        opener = OpenTokens(replace(data, source=self.data.validation, mix=[], shuffle=True), replace(train, pairs=0))
        with _about_validation():
            held = (
                opener._pairs(corpus)
                if train.has_pairs
                else CorpusTokens(corpus, opener._planned(corpus, opener.data), train, opener.begin, data=opener.data)
            )
        tokens.validated_on = held
        tokens.fingerprint = with_validation(tokens.fingerprint, held.fingerprint)
        tokens.every_token_counts &= held.every_token_counts
        tokens.may_wait |= held.may_wait
        shared = len(_conversation_hashes(corpus) & set().union(*map(_conversation_hashes, trained)))
        validation = held.description
        columns = common_columns(
            [("the training data", tokens.description.columns), (opener.data.source, validation.columns)]
        )
        tokens.description = replace(
            tokens.description,
            validation=validation,
            validation_windows=validation.train_windows,
            shared=shared,
            columns=columns,
        )
        return tokens

    def _with_validation_set(self, rows: ValidationSet, on_build: Callable[[], None]) -> CorpusTokens | MixedTokens:
        """Open the training data, and validate on an earlier training's rows, whose text stays held out."""
        whole = replace(self, data=replace(self.data, holdout=0.0), begin=replace(self.begin, held_out=""))
        tokens = whole._next_tokens(on_build, [Passage(*passage) for passage in rows.held_out])
        tokens.validation_set = rows
        tokens.fingerprint = with_validation(tokens.fingerprint, digest(rows.name))
        tokens.every_token_counts = False  # the rows may be padded
        stored = [("the training data", tokens.description.columns), (VALIDATION, self._columns_of_set(rows))]
        tokens.description = replace(
            tokens.description,
            fingerprint=tokens.fingerprint,
            validation_windows=len(rows.rows),
            columns=common_columns(stored),
        )
        return tokens

    def _columns_of_set(self, rows: ValidationSet) -> list[Column]:
        """Return the types that a stored validation set has of the columns that are read. Raises DataError."""
        types = ColumnTypes()
        for row in rows.rows_in(0):
            types.add(row.columns, row.place)
        stored = {column.name: column for column in types.columns}
        if lacking := [name for name in self._columns if name not in stored]:
            raise DataError(
                f"The loss asks for the column '{lacking[0]}', which the validation of the earlier versions lacks; "
                "name other rows to validate on in data.validation."
            )
        return [stored[name] for name in self._columns]

    def _pairs(self, corpus: CorpusIds) -> CorpusTokens:
        return _OPEN_PAIRS.require("train.objective=dpo")(corpus, self.data, self.train, self.begin)

    def open_source(
        self, data: DataConfig, begin: FirstSample, on_build: Callable[[], None], held: Sequence[Passage] = ()
    ) -> CorpusTokens:
        """Open one source, and divide it into training and held-out samples. Raises DataError.

        The division is by `data.holdout`, unless an earlier run's held-out text has to stay held out. That text is
        given as token ranges in `begin.held_out`, or as hashes in `held`, which are searched for in this source.
        """
        corpus = open_ids(data, on_build, self.adds_ends, self._columns)
        planned = self._planned(corpus, data)
        copies = Copies(corpus.record.copies)
        split = None if begin.held_out or held else self._split(corpus, data)
        open_once = leaving_out_copies(corpus, data) if planned.validation and split is None else None
        # Use each document only once if the stored split says so, or if too few held-out samples would be left whose
        # text is not also trained on.
        if split is not None and split.leaves_out_copies and isinstance(corpus, Shards):
            corpus = corpus.without_copies(split.copies)
            planned = self._planned(corpus, data)
            copies = replace(copies, left_out=True)
        elif open_once is not None and not is_enough(without_leaks(planned, corpus.repeats), planned):
            once = open_once()
            with suppress(DataError):  # too small
                planned = self._planned(once, data)
                corpus = once
                copies = replace(copies, left_out=True)
        if begin.held_out:
            planned = with_held_out(planned, begin.held_out, corpus.record.tokens)
        if held and (ranges := CorpusTokens(corpus, planned, self.train, begin, data=data).locate(held)):
            planned = with_held_out(planned, ranges, corpus.record.tokens)
        tokens = CorpusTokens(corpus, planned, self.train, begin, data=data, copies=copies, split=split)
        if data.packing:
            tokens.pack()
        return tokens

    def _split(self, corpus: CorpusIds, data: DataConfig) -> ShardSplit | None:
        return find_split(data.splits, split_key(corpus.record.fingerprint, data.holdout, self.train))

    def _planned(self, corpus: CorpusIds, data: DataConfig) -> Samples:
        """Divide a corpus into training and held-out samples: windows of running text, or conversations."""
        length = self.train.row_lengths[0]
        if corpus.index is None:
            if not data.holdout and 1 < corpus.record.tokens <= length:  # a short note beside other data
                return one_text(corpus.record.tokens, length, corpus.separator or 0)
            return plan_windows(corpus.record.tokens, length, data.holdout, data.source)
        try:
            padding = corpus.separator or 0
            return plan_conversations(
                corpus.index,
                length,
                data.holdout,
                padding,
                data.source,
                keeps_all=not data.shuffle,
                noun=corpus.record.row_noun,
            )
        except DataError as error:  # the notes say why so few are left
            raise DataError(" ".join([str(error), *islice(row_lines(corpus.notes), 1)])) from None


@contextmanager
def _about_validation() -> Iterator[None]:
    """Rewrite the DataErrors of the block so that they name `data.validation` in place of `data.source`."""
    try:
        yield
    except DataError as error:
        raise DataError(str(error).replace("data.source", "data.validation")) from None


def _conversation_hashes(corpus: CorpusIds) -> set[int]:
    """Return a hash of each conversation of a corpus in the cache."""
    if corpus.index is None or not isinstance(corpus.ids, np.ndarray):
        return set()
    return {hash(row.tobytes()) for row in np.split(np.asarray(corpus.ids), np.cumsum(corpus.index[:, 0])) if len(row)}


def check_mix(corpora: Sequence[tuple[str, CorpusIds]]) -> None:
    """Raise DataError unless the named sources have one tokenizer and different data."""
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
    if data.is_live:
        open_rows = _OPEN_LIVE_ROWS.require("A live source")
        return open_rows(data.fingerprint, train.microbatch_size, data.round_timeout_s)
    if data.source != NO_CORPUS:
        return OpenTokens(data, train, begin)
    # This site has no corpus. It either only computes, or keeps tokens that other participants send to it.
    if not data.kept_tokens:
        return _no_tokens
    open_shared = _OPEN_SHARED_TOKENS.require("data.kept_tokens without a source")
    return open_shared(Path(data.kept_tokens), train, begin, data.fingerprint)


def _no_tokens() -> None:
    """Open the corpus of a site that has none."""


def describe(data: DataConfig, train: TrainConfig, on_build: Callable[[], None] = lambda: None) -> DataDescription:
    """Open the corpus and return its description; see `OpenTokens.open`. Raises DataError."""
    return OpenTokens(data, train).open(on_build).description
