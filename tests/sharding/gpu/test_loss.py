"""The last stage never has the logits of a whole microbatch."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from sharding.config import CodecConfig
from sharding.engine.engine import StageEngine
from sharding.engine.spec import EngineSpec
from sharding.local_config import LocalConfig
from sharding.plan.partition import partition
from sharding.train_config import TrainConfig
from tests.sharding.gpu.processes import on_gpus
from tests.sharding.gpu.training import MODEL, Setting

pytestmark = pytest.mark.slow
WORDS = replace(MODEL, vocab_size=32_000, num_layers=1)
IDS = np.arange(1024, dtype=np.uint16).reshape(16, 64)


def training_and_validation(gpu, rank, rendezvous):
    """Return the peak of each over the bytes of all logits, and its waits."""
    engine = StageEngine(
        EngineSpec(
            model=WORDS,
            stage=partition(WORDS, 1)[0],
            optimizer=Setting().optimizer,
            train=TrainConfig(seed=0, steps=10, num_microbatches=1),
            local=LocalConfig(device="cuda"),
            rank=rank,
            rendezvous=rendezvous,
            codec=CodecConfig(name="dense"),
        )
    )
    found = []
    for compute in (lambda: engine.loss((0, 0), IDS, IDS, 1.0), lambda: engine.evaluate(IDS, IDS)):
        before = gpu.used_bytes
        with gpu.counting() as counts:
            compute()
        found.append(((counts.peak_bytes - before) / (4 * IDS.size * WORDS.vocab_size), counts.waits))
    return found


def test_sixteen_chunks_need_a_part_of_the_memory_and_no_waits_of_their_own():
    for peak, waits in on_gpus(training_and_validation)[0]:
        assert peak < 0.4 and waits < 10  # all at once take four times the logits
