"""Computes `data.splits` for the driver: which held-out samples of remote token shards can be validated on.

That takes the shards' table of repeated documents, which is large. So the result is cached on this machine, and
participants get it as a setting. `shard_split.py` has the format.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from checkpoint.storage.atomic_file import atomic_write
from checkpoint.storage.urls import local_path
from orchestrator.data.config import DataConfig
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.samples.corpus_tokens import CorpusTokens
from orchestrator.data.samples.shard_split import MAX_RANGES, ShardSplit, find_split, listed_samples, split_key
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.stored.shard_format import table_name
from orchestrator.data.stored.shards import Shards, find_shards
from orchestrator.data.tokens.tokenised import cache_folder
from sharding.train_config import TrainConfig


def shard_splits(data: DataConfig, train: TrainConfig) -> list[str]:
    """Return `data.splits`: an entry for each source that is shards at a URL and has repeated documents.

    Raises DataError if a manifest cannot be read.
    """
    if data.validation and data.earlier_holdout:
        data = replace(data, validation="", holdout=data.earlier_holdout)
    if data.validation or data.kept_tokens or train.teaches:  # then the shards hold nothing out
        return []
    splits = []
    for source, _ in data.sources():
        shards = find_shards(source.source) if local_path(source.source) is None else None
        if shards is not None and table_name("repeats", 0) in shards.manifest.files:
            with suppress(DataError):  # opening the data for the run says why, or goes on without a held-out part
                splits.append(_cached_split(shards, source, train).to_text())
    return splits


def _cached_split(shards: Shards, data: DataConfig, train: TrainConfig) -> ShardSplit:
    """Return the split from `data.splits` or from the cache. Otherwise compute it, and cache it."""
    key = split_key(shards.record.fingerprint, data.holdout, train)
    configured = find_split(data.splits, key)
    if configured is not None and len(configured.samples) >= min(configured.clean, listed_samples(train)):
        return configured
    path = cache_folder(data) / f"{digest(shards.record.fingerprint, key, str(listed_samples(train)))}.shards"
    with suppress(OSError, ValueError):
        if (known := find_split([path.read_text()], key)) is not None:
            return known
    tokens = OpenTokens(replace(data, splits=[]), train)()
    assert isinstance(tokens, CorpusTokens)
    assert isinstance(tokens.corpus, Shards)
    clean, samples = tokens.clean_samples(listed_samples(train))
    is_listed = tokens.leaves_out_copies and len(tokens.corpus.copied_ranges) <= 2 * MAX_RANGES
    copies = tokens.corpus.copied_ranges.tolist() if is_listed else []
    split = ShardSplit(key, tokens.leaves_out_copies, clean, tuple(samples), tuple(copies))
    with suppress(OSError):  # the cache only saves time
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(path, 0o644) as file:
            file.write(split.to_text().encode())
    return split
