"""Decides `data.field` for rows that have both a text and token ids, unless the user has named it.

The text is read by default. But if the ids come with labels that mask tokens, or with a column that has a value for
each token, the text would lose those, and so the ids are read instead.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from itertools import islice

import numpy as np

from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import NAMED_SOURCES, DataConfig
from orchestrator.data.corpus.corpus import has_ids_beside_text, open_corpus
from orchestrator.data.errors import DataError
from orchestrator.data.rows.documents import TokenRow
from orchestrator.data.rows.numbers import IDS
from orchestrator.data.stored.shards import find_shards
from orchestrator.run.checkpoints.resumed_data import earlier_data
from orchestrator.run.migrations.begun_trainings import begun_on_texts
from orchestrator.run.preparation.data_sizes import with_num_ids
from orchestrator.run.preparation.left_out import has_documents_of
from sharding.columns import columns_of

_EXAMINED_ROWS = 10_000


def with_needed_ids(config: RunConfig, invited: str, on_build: Callable[[], None]) -> RunConfig:
    """Return the config with `data.field=input_ids` if the text would lose the rows' masks or their tokens' values.

    A run that has begun on the text keeps it. `invited` is the fingerprint of an invitation. Raises DataError.
    """
    data = config.data
    train = config.train
    is_undecided = data.field == DataConfig.field and not (data.has_named_field or data.fingerprint or data.kept_tokens)
    if not (is_undecided and config.site.trains and data.is_here):
        return config
    if train.has_pairs or train.teaches:
        return config
    columns = tuple(column.name for column in columns_of(train))
    sources = (part for part, _ in data.sources() if part.field == data.field)
    source = next((part.source for part in sources if _needs_ids(part, columns)), None)
    if source is None:
        return config
    earlier_fingerprints = filter(None, (invited, earlier_data(config)[0], *begun_on_texts(config)))
    if any(has_documents_of(config, fingerprint, on_build) for fingerprint in earlier_fingerprints):
        return config
    if data.tokenizer == "bpe" or (data.tokenizer == "bytes" and not with_num_ids(config).num_ids):
        raise DataError(
            f"'{source}' has labels or columns for its {IDS}, which its text would lose: name the tokenizer that made "
            "the ids in data.tokenizer (or set model.vocab_size), or set data.field=text to train on the text."
        )
    return replace(config, data=replace(data, field=IDS))


def _needs_ids(data: DataConfig, columns: tuple[str, ...]) -> bool:
    """Whether one of a source's first rows has ids with masked tokens, or with a column for each token."""
    with suppress(DataError):  # opening the source says what is wrong with it
        if data.source in NAMED_SOURCES or find_shards(data.source) is not None or not has_ids_beside_text(data):
            return False
        rows = islice(open_corpus(replace(data, field=IDS), columns=columns), _EXAMINED_ROWS)
        for row in rows:
            if not isinstance(row, TokenRow):
                return False
            # Nothing predicts the first token, so its label does not matter.
            if np.any(row.ids[1:] < 0) or any(values.ndim for values in row.columns.values()):
                return True
    return False
