"""Lets a run resume at its position in the data although its loss now reads other columns of the rows.

The fingerprint covers the columns' values, so it changes with them. This file opens the data with the old columns and
with the new. If the token ids and rows are equal, it records both fingerprints in `data.same_samples`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import numpy as np

from orchestrator.artifacts.saved.saved_data import saved_columns
from orchestrator.config.run_config import RunConfig
from orchestrator.data.samples.corpus_tokens import CorpusTokens, MixedTokens
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.samples.steered import sources_of
from orchestrator.data.tokens.id_store import TokenSequence
from orchestrator.run.checkpoints.resume import chosen_checkpoint
from orchestrator.run.preparation.data_sizes import with_data_sizes, with_num_ids
from sharding.columns import Column, columns_of

_COMPARED_AT_ONCE = 2**22


def with_same_samples(config: RunConfig, on_build: Callable[[], None]) -> RunConfig:
    """Return the config with `data.same_samples` if only the columns that are read differ from its checkpoint's."""
    site = config.site
    if not (config.checkpoint.resume and site.starts_all and site.trains and config.data.is_here):
        return config
    with suppress(ValueError, KeyError):  # reading the data, or choosing the checkpoint, says what is wrong
        manifest, _ = chosen_checkpoint(config, frozenset())
        names = saved_columns(manifest)
        if names == [column.name for column in columns_of(config.train)] or config.train.teaches:
            return config
        earlier = replace(config.train, columns=[str(Column(name)) for name in names])
        before = _opened(replace(config, train=earlier), on_build)
        if before.fingerprint != manifest.data_position["fingerprint"]:
            return config
        # Without columns, rows of token ids would be joined, so also try keeping them apart.
        choices = (None, False) if config.data.join_rows is None else (config.data.join_rows,)
        for join_rows in choices:
            data = replace(config.data, join_rows=join_rows)
            after = _opened(replace(config, data=data), on_build)
            if _have_same_rows(before, after):
                return replace(config, data=replace(data, same_samples=f"{before.fingerprint} {after.fingerprint}"))
    return config


def _opened(config: RunConfig, on_build: Callable[[], None]) -> CorpusTokens | MixedTokens:
    sized = with_data_sizes(config, on_build)
    return OpenTokens(with_num_ids(sized), sized.train).open(on_build)


def _have_same_rows(tokens: CorpusTokens | MixedTokens, other: CorpusTokens | MixedTokens) -> bool:
    """Whether the sources have the same rows, and take their turns in the same order."""
    for (_, first), (_, second) in zip(sources_of(tokens), sources_of(other), strict=True):
        index = first.corpus.index
        other_index = second.corpus.index
        if index is None or other_index is None or not np.array_equal(index, other_index):
            return False
        if not _have_same_ids(first.corpus.ids, second.corpus.ids):
            return False
    return True


def _have_same_ids(ids: TokenSequence, other: TokenSequence) -> bool:
    blocks = (slice(start, start + _COMPARED_AT_ONCE) for start in range(0, len(ids), _COMPARED_AT_ONCE))
    return all(np.array_equal(ids[block], other[block]) for block in blocks)
