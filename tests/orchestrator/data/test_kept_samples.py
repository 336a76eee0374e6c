"""Corpora that earlier versions read rightly keep their fingerprint and samples, so checkpoints resume."""

from __future__ import annotations

import gzip
import json
import random

import pytest

from orchestrator.data.config import DataConfig
from orchestrator.data.digest import digest
from orchestrator.data.samples.source import OpenTokens
from sharding.train_config import TrainConfig
from tests.orchestrator.data.chat.models import model_folder

_words = random.Random(1)
WORDS = ["the", "capital", "of", "France", "is", "Paris,", '"Rome"', "grün", "語", "12", "times;", "2024.", "What?"]
TEXTS = [" ".join(WORDS[int(_words.random() * len(WORDS))] for _ in range(20 + n % 30)) for n in range(300)]
LINES = "".join(json.dumps({"id": n, "text": text}) + "\n" for n, text in enumerate(TEXTS))
CELLS = [text.replace('"', '""').replace(" 12 ", "\n") for text in TEXTS]
CHATS = "".join(json.dumps({"prompt": text[:12], "completion": text}) + "\n" for text in TEXTS)
LONG = "\n".join(TEXTS * 3)

CORPORA = {
    "text": ({"a.txt": LONG}, "bytes"),
    "above a document": ({"a.txt": LONG * 30}, "bytes"),
    "windows": ({"a.txt": LONG.replace("\n", "\r\n").encode("utf-16")}, "bytes"),
    "folder": (
        dict(zip(("a/b.md", "a-b.txt", "a.txt", "B.py", "README.md", "test.txt", ".x"), TEXTS, strict=False)),
        "bytes",
    ),
    "lines": ({"a.jsonl.gz": gzip.compress(LINES.encode())}, "bytes"),
    "array": ({"a.json": json.dumps([{"text": text, "score": float("nan")} for text in TEXTS], indent=1)}, "bpe"),
    "table": ({"a.csv": "id,text,n\r\n" + "".join(f'{n},"{cell}",1\r\n' for n, cell in enumerate(CELLS))}, "bytes"),
    "trained": ({"a.txt": LONG}, "bpe"),
    "byte level": ({"a.txt": LONG, "b.jsonl": LINES}, "model"),
    "llama": ({"a.txt": LONG, "b.jsonl": LINES}, "spaces"),
    "conversations": ({"a.jsonl": CHATS}, "model"),
    "a few copies": ({"a.jsonl": LINES + "".join(LINES.splitlines(keepends=True)[::10])}, "bytes"),
}
RECORDED = {
    "text": ("46230789e3ae176f47eb7ae8a60c8199", "7a2af7da", "82142f41"),
    "above a document": ("c016aaff92d99f898e5ab259a60c8199", "ad8291e4", "bda8a004"),
    "windows": ("46230789e3ae176f47eb7ae8a60c8199", "7a2af7da", "82142f41"),
    "folder": ("52e85749045b7c10e40b2576a60c8199", "0e8d002c", "7e8d170e"),
    "lines": ("eb81d42278acc8600e0d26d0a60c8199", "a0f32cd1", "30e59e18"),
    "array": ("eb81d42278acc860b9a346f4a60c8199", "4a2fff33", "c4580eb8"),
    "table": ("589c90f5a49cdf92c67b075da60c8199", "8df0dcc3", "6e1d5e97"),
    "trained": ("46230789e3ae176f8c76fdcfa60c8199", "c0e988d0", "c50ed8d0"),
    "byte level": ("23590fd903a6fb1b470c8a2da60c8199", "91e6fcf5", "c0bc3bc7"),
    "llama": ("23590fd903a6fb1b67feb851a60c8199", "73dcc3be", "5f6d70f1"),
    "conversations": ("73e53f0dd1ad158d05d01169a60c8199", "b0da82b8", "7aa272a7"),
    "a few copies": ("d31d96c1acac521740a87982a60c8199", "09713748", "42e27da7"),
}
"""Fingerprint, and hashes of the first training and validation samples, before the readers were streamed."""


def found(name, folder):
    files, tokenizer = CORPORA[name]
    for path, content in files.items():
        (folder / "corpus" / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / "corpus" / path).write_bytes(content.encode() if isinstance(content, str) else content)
    if tokenizer in ("model", "spaces"):
        tokenizer = model_folder(folder / "model", spaces=tokenizer == "spaces")
    data = DataConfig(source=str(folder / "corpus"), tokenizer=tokenizer, vocab_size=300, cache=str(folder / "cache"))
    tokens = OpenTokens(data, TrainConfig(seq_len=64, microbatch_size=8))()
    trained = digest(*(tokens.microbatch(step, 0).tobytes() for step in (0, 1, 500)))
    return tokens.fingerprint, trained[:8], digest(tokens.validation(0).tobytes())[:8]


@pytest.mark.parametrize("name", CORPORA)
@pytest.mark.slow
def test_fingerprint_and_samples_are_as_recorded(name, tmp_path):
    compared = 2 if name == "a few copies" else 3  # its validation had text of the training
    assert found(name, tmp_path)[:compared] == RECORDED[name][:compared]
