"""The benchmark that trains with the microbatches in two orders."""

from __future__ import annotations

import dataclasses

import pytest

from benchmarks.drift.reordered import TRAIN, measure_drift
from sharding.config import DENSE


@pytest.mark.slow
def test_the_order_of_microbatches_changes_messages_only_after_an_update_and_dense_losses_hardly() -> None:
    drift = measure_drift(DENSE, dataclasses.replace(TRAIN, steps=3, seq_len=8))
    assert drift.shares[0] == 0 < drift.shares[-1]
    assert max(drift.losses) < 1e-5
