"""The samples of a *steered* run: one whose step size or mix was changed, or that has skipped samples.

`Steering` records those changes. Each change of the mix begins a *phase*, in which the sources take turns by their new
weights (`mix.py`). A sample still follows from its number alone, so all participants agree on it.

If the mix changes from A alone to equal shares of A and B at sample 100, the samples 0 to 99 are A's samples 0 to 99.
The later ones alternate between A's 100, 101, ... and B's 0, 1, ...
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from fractions import Fraction
from typing import Any

from actors.interface.token_source import Int32
from orchestrator.data.errors import DataError
from orchestrator.data.rows.documents import TokenRow
from orchestrator.data.samples.corpus_tokens import CorpusTokens, MixedTokens
from orchestrator.data.samples.microbatches import FirstSample, Microbatches
from orchestrator.data.samples.mix import shares_of, taken, turn
from orchestrator.data.samples.places import SampleSpans
from orchestrator.data.tokens.id_store import Tokens
from sharding.plan.steering import Mix, Steering

OpenSource = Callable[[Mapping[str, Any]], CorpusTokens]
"""Opens an entry of a mix. Raises DataError."""


def identity(tokens: CorpusTokens) -> str:
    """Return the fingerprint by which a changed mix names a source, wherever its files are."""
    return tokens.corpus.record.fingerprint


def sources_of(tokens: CorpusTokens | MixedTokens) -> list[tuple[Fraction, CorpusTokens]]:
    """Return the configured sources with their shares, in the order of their turns."""
    if isinstance(tokens, CorpusTokens):
        return [(Fraction(1), tokens)]
    return list(zip(tokens.shares, tokens.sources, strict=True))


@dataclass(frozen=True)
class _Phase:
    """The samples from one change of the mix to the next."""

    first: int
    shares: list[Fraction]
    sources: list[str]
    """The `identity` of each source."""
    positions: Counter[str]
    """Source -> the number of its samples in all earlier phases."""

    def positions_at(self, number: int) -> Counter[str]:
        """Return how many samples each source has given before a sample of this phase, earlier phases included."""
        return self.positions + Counter(dict(zip(self.sources, taken(self.shares, number - self.first), strict=True)))


class SteeredTokens(Microbatches):
    """Implements `TokenSource`. Each source keeps its position when the mix changes, also while it is left out.

    Validation stays that of the config, so that its losses can be compared. A new source is opened by the first read
    that needs it, which may take long.

    Args:
        configured: the samples of the run's config.
        steering: the run's changes.
        open_source: opens a source that the config does not have.
    """

    may_wait = True

    def __init__(self, configured: CorpusTokens | MixedTokens, steering: Steering, open_source: OpenSource) -> None:
        super().__init__(steering.newest.train, FirstSample(steering.first_step), is_remote=configured.is_remote)
        self.fingerprint = configured.fingerprint
        self._configured = configured
        self._steering = steering
        self._open_source = open_source
        self._lock = threading.Lock()
        self._mixes = steering.history_at(steering.total_steps).mixes
        self._entries = {entry["fingerprint"]: entry for _, mix in self._mixes for entry in mix}
        shared = sources_of(configured)
        self._opened = {identity(tokens): tokens for _, tokens in shared}
        self._phases = [_Phase(0, [share for share, _ in shared], list(self._opened), Counter())]
        for first, mix in self._mixes:
            self._phases.append(_next_phase(self._phases[-1], first, mix))

    @property
    def every_token_counts(self) -> bool:
        """Whether no source of the newest mix has conversations. Raises DataError."""
        sources = map(self._source, self._phases[-1].sources)
        return self._configured.every_token_counts and all(source.every_token_counts for source in sources)

    def _first_sample(self, step: int) -> int:
        steering = self._steering
        # `step` does not count the steps that calibrate the codec, but `steering` does, so add those of this run.
        calibrated = sum(codec_step >= steering.first_step for codec_step in steering.codec_steps.calibrating)
        return steering.sample_at(step + calibrated)

    def train_sample(self, number: int) -> Tokens:
        """Return a sample to train on, shape [T + 1]. Raises DataError."""
        source, number_in_source = self._turn(number)
        lengthened_at = (self._phase_of(first).positions_at(first)[source] for first in self._train.lengthened_at)
        return self._source(source).sample_in_mix(number_in_source, lengthened_at)

    def train_rows(self, number: int) -> list[TokenRow]:
        """Return the rows in `train_sample`. Raises DataError."""
        source, number_in_source = self._turn(number)
        return self._source(source).train_rows(number_in_source)

    def spans(self, number: int, *, held_out: bool) -> SampleSpans | None:
        """Return where a sample is in its source. Raises DataError."""
        if held_out:
            return None if self._configured.validation_set else self._configured.spans(number, held_out=True)
        source, number_in_source = self._turn(number)
        return self._source(source).spans(number_in_source, held_out=False)

    def _turn(self, number: int) -> tuple[str, int]:
        """Return the source of a sample, and the sample's number there."""
        phase = self._phase_of(number)
        place, number_in_source = turn(phase.shares, number - phase.first)
        source = phase.sources[place]
        return source, phase.positions[source] + number_in_source

    def _phase_of(self, number: int) -> _Phase:
        return next(phase for phase in reversed(self._phases) if phase.first <= number)

    def validation_sample(self, number: int) -> Tokens:
        """Return a held-out sample, shape [T + 1]."""
        return self._configured.validation_sample(number)

    def validation(self, index: int) -> Int32:
        """Return held-out microbatch `index`."""
        return self._configured.validation(index)

    def validation_rows(self, number: int) -> list[TokenRow]:
        """Return the rows in `validation_sample`."""
        return self._configured.validation_rows(number)

    def validation_columns(self, index: int) -> Int32:
        """Return the columns of held-out microbatch `index`."""
        return self._configured.validation_columns(index)

    def _source(self, fingerprint: str) -> CorpusTokens:
        """Return the source with this fingerprint. On first use, open it and check that it has the signed tokens."""
        with self._lock:
            if fingerprint not in self._opened:
                entry = self._entries[fingerprint]
                tokens = self._open_source(entry)
                if identity(tokens) != fingerprint:
                    raise DataError(f"'{entry['source']}' has other tokens here than the run's owner has signed.")
                self._opened[fingerprint] = tokens
            return self._opened[fingerprint]


def _next_phase(before: _Phase, first: int, mix: Mix) -> _Phase:
    first = max(first, before.first)
    ordered = sorted(
        zip(shares_of([entry["weight"] for entry in mix]), (entry["fingerprint"] for entry in mix), strict=True)
    )
    return _Phase(first, [share for share, _ in ordered], [name for _, name in ordered], before.positions_at(first))
