"""Draws a trial's text from the run's data. It gets a small vocabulary, since the run's would dwarf a small model."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np

from actors.interface.counted_tokens import plain_ids
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import DataConfig
from orchestrator.data.digest import digest
from orchestrator.data.samples.corpus_tokens import CorpusTokens, MixedTokens
from orchestrator.data.samples.source import OpenTokens
from orchestrator.planning.trial.scale import Scale

CHARACTERS_PER_TOKEN = 4
"""A small vocabulary has shorter tokens than this, so no text is read twice."""
PASSAGE_TOKENS = 2048
MOST_PASSES = 2.0
"""With more passes over a text, large models learn it by heart, and no longer beat small ones."""


class TrialText:
    """The run's data, with its mix and without what it holds out. Raises ConfigError and DataError."""

    def __init__(self, config: RunConfig) -> None:
        self._cache = config.data.cache
        train = replace(config.train, seq_len=PASSAGE_TOKENS, seed=0, validate_every=0)
        data = replace(config.data, num_ids=config.data.num_ids or config.model.vocab_size)
        self._tokens: CorpusTokens | MixedTokens = OpenTokens(data, train)()
        found = self._tokens.description
        if found.has_given_ids and found.tokenizer == "bytes":
            raise ConfigError("A trial needs the text of these token ids. Set data.tokenizer to their tokenizer.")
        self._passages = found.train_windows
        sampled = min(32, self._passages)
        self._characters = sum(map(len, self._documents(sampled))) / sampled * self._passages

    def is_enough_for(self, scale: Scale) -> bool:
        """Whether a trial of this scale would read the text at most `MOST_PASSES` times."""
        return self._characters >= needed_characters(scale)

    def written(self, folder: Path, scale: Scale) -> DataConfig:
        """Write as much text as a scale needs, unless it is there. Return the settings that train on it."""
        share = min(1.0, CHARACTERS_PER_TOKEN * scale.tokens / self._characters)
        passages = min(self._passages, max(64, round(share * self._passages)))
        path = folder / f"text-{digest(f'{self._tokens.fingerprint} {passages}')[:12]}.jsonl"
        if not path.exists() or not path.stat().st_size:
            with atomic_write(path) as file:
                file.writelines(f"{json.dumps({'text': text})}\n".encode() for text in self._documents(passages))
        return DataConfig(source=str(path), tokenizer="bpe", vocab_size=scale.vocab_size, cache=self._cache)

    def _documents(self, passages: int) -> Iterator[str]:
        tokenizer = self._tokens.tokenizer
        for number in range(passages):
            ids = plain_ids(self._tokens.train_sample(number))[:-1]
            for piece in np.split(ids, np.flatnonzero(ids == tokenizer.separator)):
                if document := tokenizer.decode(piece[piece != tokenizer.separator]).strip():
                    yield document


def needed_characters(scale: Scale) -> float:
    """Return the least text for a trial."""
    return CHARACTERS_PER_TOKEN * scale.tokens / MOST_PASSES
