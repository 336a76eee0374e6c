"""Small corpora, and what a run gets of them."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np

from orchestrator.config.paths import with_absolute_paths
from orchestrator.data.samples.microbatches import FirstSample
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.stored.shard_writer import write_shards
from tests.orchestrator.config.resolved import load_resolved

BPE = ["data.tokenizer=bpe", "data.vocab_size=300"]
TEXTS = [{"text": f"Document {n}: " + "the quick brown fox, grün und 語. " * (1 + n % 7)} for n in range(200)]
CHATS = [{"prompt": f"What is {n} + {n}?", "completion": f"It is {2 * n}."} for n in range(200)]
SMALL = ["train.seq_len=64", "train.microbatch_size=4", "train.num_microbatches=2", "train.steps=20"]


def write_rows(name: str, rows: list[dict]) -> str:
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    return name


def configured(*settings: str):
    return with_absolute_paths(load_resolved(None, [*SMALL, *settings]))


def write(url: str, *settings: str, source: str = "rows.jsonl", **options):
    return write_shards(configured(f"data.source={source}", *settings).data, url, shard_tokens=2048, **options)


def files(folder: str) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path(folder).iterdir()}


def opened(*settings: str, begin: FirstSample | None = None):
    config = configured(*settings)
    return OpenTokens(config.data, config.train, begin or FirstSample())()


def samples(tokens, steps: int = 20) -> np.ndarray:
    trained = [tokens.microbatch(step, index) for step in range(steps) for index in range(2)]
    return np.concatenate([*trained, *map(tokens.validation, range(4))])
