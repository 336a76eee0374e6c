"""A resume whose loss reads other columns. The fingerprint covers their values, but the samples may be the same."""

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
        # Without columns, rows of token ids would be joined.
        for join_rows in (None, False) if config.data.join_rows is None else (config.data.join_rows,):
            data = replace(config.data, join_rows=join_rows)
            now = _opened(replace(config, data=data), on_build)
            if _have_same_rows(before, now):
                return replace(config, data=replace(data, same_samples=f"{before.fingerprint} {now.fingerprint}"))
    return config


def _opened(config: RunConfig, on_build: Callable[[], None]) -> CorpusTokens | MixedTokens:
    sized = with_data_sizes(config, on_build)
    return OpenTokens(with_num_ids(sized), sized.train).open(on_build)


def _have_same_rows(one: CorpusTokens | MixedTokens, other: CorpusTokens | MixedTokens) -> bool:
    """Whether the sources have the same rows, and take their turns in the same order."""
    for (_, first), (_, second) in zip(sources_of(one), sources_of(other), strict=True):
        index, other_index = first.corpus.index, second.corpus.index
        if index is None or other_index is None or not np.array_equal(index, other_index):
            return False
        if not _have_same_ids(first.corpus.ids, second.corpus.ids):
            return False
    return True


def _have_same_ids(one: TokenSequence, other: TokenSequence) -> bool:
    blocks = (slice(start, start + _COMPARED_AT_ONCE) for start in range(0, len(one), _COMPARED_AT_ONCE))
    return all(np.array_equal(one[block], other[block]) for block in blocks)
