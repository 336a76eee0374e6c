"""One pass over the same conversations in padded, trimmed and packed rows, through two stages in this process."""

from __future__ import annotations

import argparse
import json
import time
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

import numpy as np

from actors.interface.counted_tokens import StepSamples, trimmed
from actors.shards.shard import Shard
from actors.steps.shared.shard_jobs import Job, JobKind, Purpose
from benchmarks.cheating.checked_run import settings_of
from orchestrator.data.config import DataConfig
from orchestrator.data.samples.source import OpenTokens
from sharding.config import ModelConfig
from sharding.engine.engine import StageEngine
from sharding.train_config import TrainConfig
from tests.worlds.runtime.numpy_model import base_spec

MODEL = ModelConfig(vocab_size=256, hidden_size=576, num_layers=2, num_heads=9, num_kv_heads=3, intermediate_size=1536)
"""Two layers of SmolLM2-135M's shape."""
LENGTH = 512
CONVERSATIONS = 32


@dataclass(frozen=True)
class _Epoch:
    loss: float
    sent_bytes: int
    seconds: float
    """Of the processor."""
    tokens: int
    """Of the conversations."""


def _epoch(data: DataConfig, *, trims: bool) -> _Epoch:
    """Train one step that has each conversation once."""
    train = TrainConfig(steps=1, seq_len=LENGTH, microbatch_size=1, validate_every=0)
    found = OpenTokens(data, train)().description
    train = replace(train, num_microbatches=found.samples)
    spec = replace(base_spec(2, 1), model=MODEL, train=train)
    samples = StepSamples(OpenTokens(data, train)(), train)
    first, last = (Shard(one, 0, StageEngine(settings_of(one))) for one in map(spec.serving, range(2)))
    loss = 0.0
    sent = 0
    began = time.process_time()
    for index in range(found.samples):
        job = Job(JobKind.FORWARD, 0, index, Purpose.TRAIN, ())
        tensors = samples.tensors(0, index, Purpose.TRAIN, "uint8")
        activation, _ = first.compute(job, trimmed(tensors) if trims else tensors)
        gradient, own = last.compute(replace(job, kind=JobKind.LOSS), activation)
        first.compute(replace(job, kind=JobKind.BACKWARD), gradient)
        loss = loss + own / found.samples
        sent = sent + sum(one.nbytes for one in (*activation, *gradient))
    return _Epoch(loss, sent, time.process_time() - began, found.tokens)


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the figures. Trimming alone is their control: it shows what is due to packing."""
    rng = np.random.default_rng(0)
    lengths = rng.gamma(2.5, 1.0, CONVERSATIONS)
    lengths = np.minimum(lengths * 175 / lengths.mean(), 470).astype(int) + 2
    texts = ["".join(rng.choice(list("abcdefgh"), length)) for length in lengths]
    rows = (json.dumps({"prompt": one[: len(one) // 3 + 1], "completion": one[len(one) // 3 :]}) for one in texts)
    (folder / "chats.jsonl").write_text("\n".join(rows))
    data = DataConfig(str(folder / "chats.jsonl"), cache=str(folder), holdout=0)
    runs = [
        (_epoch(data, trims=False), _epoch(data, trims=True), _epoch(replace(data, packing=True), trims=True))
        for _ in range(options.repeats)
    ]
    padded, short, packed = runs[0]
    real = padded.tokens / (CONVERSATIONS * LENGTH)
    return {
        "padding_share": 1 - real,
        "bytes_per_real_token_ratio": packed.sent_bytes / (real * padded.sent_bytes),
        "packing_speedup": median(one[0].seconds / one[2].seconds for one in runs),
        "trimming_speedup": median(one[0].seconds / one[1].seconds for one in runs),
        "packed_loss_error": abs(packed.loss / padded.loss - 1),
        "trimmed_loss_error": abs(short.loss / padded.loss - 1),
    }
