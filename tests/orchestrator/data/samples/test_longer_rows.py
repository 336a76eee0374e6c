"""Longer rows of a corpus whose tokens are their own places."""

from itertools import pairwise

import numpy as np
import pytest

from orchestrator.data.samples import longer_rows
from orchestrator.data.samples.longer_rows import Epochs, Rows


def epochs_of(count):
    rows = Rows(4, count, lambda row: np.arange(4 * row, 4 * row + 5) % 2**30 + 1)
    return Epochs(rows, rows, "key")


@pytest.mark.parametrize(("count", "read"), [(1, 0), (9, 8), (50, 0), (50, 70), (2100, 300)])
def test_the_rest_of_an_epoch_is_read_once_and_later_epochs_have_all_of_it(count, read, monkeypatch):
    monkeypatch.setattr(longer_rows, "REGION", 1000)
    short = epochs_of(count)
    long = short.lengthened(read, 10, 0)
    end = read + long.first.count
    rows = [*map(short.sample, range(read - read % count, read)), *map(long.sample, range(read, end))]
    tokens = [token for row in rows for token in row[:-1] if token]
    assert len(set(tokens)) == len(tokens) >= 0.85 * 4 * count - 10
    assert all(b in (0, a + 1) or not a for row in rows for a, b in pairwise(row))
    assert len({token for number in range(long.all.count) for token in long.sample(end + number)}) > 4 * count - 10


def test_a_corpus_of_billions_of_rows_needs_no_table():
    long = epochs_of(4 * 10**9).lengthened(4 * 10**7, 32, 0)
    assert long.first.count > 0.98 * long.all.count and len(long.sample(5 * 10**7)) == 33
