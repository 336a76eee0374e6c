"""Memory and time of reading and tokenising a corpus, at one size and at ten times that size.

Each shape of corpus is tokenised in a process of its own, whose peak memory is measured. Another process then gives the
same documents, which it has in memory, to the `tokenizers` library. The figures without a shape's name are the worst.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path

SHAPES = ("line", "jsonl", "array", "files")
"""Text in one line, JSON lines, one JSON array, many small files."""
ROW_CHARACTERS = 2000
FILE_CHARACTERS = 400
FILES_IN_A_FOLDER = 10_000
PLAIN_BATCH_BYTES = 8 * 2**20
"""With it, text in one line has two documents in a batch, and the library needs 2 GB."""
PLAIN_BYTES = 20 * 10**6
"""Of the first documents, on which the library's speed is measured."""
TURNS = 2400
"""Of the shorter conversation. Ten times as many are just within the limit of a row."""
SHARD_BYTES = 2 * 10**6
"""Of the text in the shards. What a participant reads depends on its samples, not on the size of the corpus."""


def options(parser: argparse.ArgumentParser) -> None:
    """Add the options of `scripts/bench data`."""
    parser.add_argument("--mbytes", type=float, default=20, help="size of the smaller corpus")
    parser.add_argument("--only", nargs="+", choices=SHAPES, default=SHAPES, help="shapes of corpus")
    parser.add_argument("--tokenizer", default="openai-community/gpt2", help="as data.tokenizer")
    parser.add_argument("--shards", action="store_true", help="only bytes_read_ratio, of shards behind an S3 server")
    parser.add_argument("--turns", action="store_true", help="only turns_time_ratio_10x, of one long conversation")


def run(options: argparse.Namespace) -> dict[str, float]:
    """Return the figures."""
    from benchmarks.shard_reads import bytes_read_ratio  # not in the processes whose memory is measured

    if getattr(options, "turns", False):
        return turns_figures(options.tokenizer)
    with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder:
        read = {
            "bytes_read_ratio": bytes_read_ratio(write_corpus(Path(folder), "jsonl", SHARD_BYTES), options.tokenizer)
        }
    if options.shards:
        return read
    read |= turns_figures(options.tokenizer)
    figures: dict[str, dict[str, float]] = {}
    for shape in options.only:
        size = int(options.mbytes * 1e6)
        small = _measure(shape, size, options.tokenizer, ["own"])
        large = _measure(shape, 10 * size, options.tokenizer, ["own", "plain"])
        figures[shape] = {
            "peak_memory_mb": max(small["memory_mb"], large["memory_mb"]),
            "memory_ratio_10x": large["memory_mb"] / small["memory_mb"],
            "time_ratio_10x": large["seconds"] / small["seconds"],
            "speed_vs_tokenizers": large["mb_per_s"] / large["plain_mb_per_s"],
            "mb_per_s": large["mb_per_s"],
        }
    worst = {
        name: (min if name in ("speed_vs_tokenizers", "mb_per_s") else max)(one[name] for one in figures.values())
        for name in figures[options.only[0]]
    }
    return worst | read | {f"{shape}_{name}": value for shape, one in figures.items() for name, value in one.items()}


def turns_figures(tokenizer: str, turns: int = TURNS) -> dict[str, float]:
    """Return the processor time of reading and encoding one conversation, and its growth with ten times the turns."""
    from orchestrator.conversations.answers import ConversationEncoder
    from orchestrator.data.rows.documents import Conversation
    from orchestrator.data.rows.rows import document_in
    from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
    from orchestrator.data.tokens.model_tokenizer import read_tokenizer
    from orchestrator.data.tokens.tokenizer import ByteTokenizer

    encoder = ConversationEncoder(
        ChatTokenizer(ByteTokenizer() if tokenizer == "bytes" else read_tokenizer(tokenizer).parse())
    )

    def seconds(count: int) -> float:
        texts = enumerate(_texts(40, 40 * count))
        line = json.dumps([{"role": ("user", "assistant")[at % 2], "content": text} for at, text in texts])
        began = time.process_time()
        conversation = document_in(json.loads(line), "text", "the row")
        assert isinstance(conversation, Conversation)
        encoder.encode(conversation)
        return time.process_time() - began

    # Both measurements take equally long, so other programs disturb them equally. The least disturbed ones count.
    pairs = [(sum(seconds(turns) for _ in range(10)) / 10, seconds(10 * turns)) for _ in range(5)]
    short, long = map(min, zip(*pairs, strict=True))
    return {"turns_time_ratio_10x": long / short, "turns_seconds": long}


def _measure(shape: str, size: int, tokenizer: str, kinds: list[str]) -> dict[str, float]:
    with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder:
        source = write_corpus(Path(folder), shape, size)
        os.sync()  # or the writing would go on during the measurement
        arguments = [str(source), tokenizer, f"{folder}/cache"]
        return {name: value for kind in kinds for name, value in _in_a_process(kind, arguments).items()}


def _in_a_process(kind: str, arguments: list[str]) -> dict[str, float]:
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.corpus", kind, *arguments], capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise SystemExit(f"tokenising failed:\n{done.stdout}{done.stderr}")
    return dict(json.loads(done.stdout.splitlines()[-1]))


def write_corpus(folder: Path, shape: str, size: int) -> Path:
    """Write about `size` bytes of text, and return their source."""
    if shape == "files":
        for number, text in enumerate(_texts(FILE_CHARACTERS, size)):
            path = folder / "texts" / str(number // FILES_IN_A_FOLDER) / f"{number}.txt"
            if number % FILES_IN_A_FOLDER == 0:
                path.parent.mkdir(parents=True)
            path.write_bytes(text.encode())
        return folder / "texts"
    path = folder / {"line": "corpus.txt", "jsonl": "corpus.jsonl", "array": "corpus.json"}[shape]
    with path.open("w", encoding="utf-8") as file:
        for number, text in enumerate(_texts(ROW_CHARACTERS, size)):
            row = json.dumps({"id": number, "text": text})
            file.write({"line": f"{text} ", "jsonl": f"{row}\n", "array": f"{',' if number else '['}{row}"}[shape])
        file.write("]" * (shape == "array"))
    return path


def _texts(length: int, size: int) -> Iterator[str]:
    """Yield different texts from the words of Python's documentation, which every installation has."""
    from pydoc_data.topics import topics

    words = " ".join(word for topic in topics.values() for word in topic.split() if word.isascii())
    for number, start in zip(range(size // length), cycle(range(0, len(words) - length, length - 7))):
        yield f"{number} {words[start : start + length]}"[:length]


def _own(source: str, tokenizer: str, cache: str) -> dict[str, float]:
    import resource

    from orchestrator.data.config import DataConfig
    from orchestrator.data.tokens.tokenised import open_tokenised

    began = time.perf_counter()
    corpus = open_tokenised(DataConfig(source=source, tokenizer=tokenizer, cache=cache))
    seconds = time.perf_counter() - began
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    if (status := Path("/proc/self/status")).exists():  # there, the other figure includes the parent's memory
        peak = 1024 * int(status.read_text().partition("VmHWM:")[2].split()[0])
    return {"seconds": seconds, "mb_per_s": corpus.record.bytes / 1e6 / seconds, "memory_mb": peak / 1e6}


def _plain(source: str, tokenizer: str, cache: str) -> dict[str, float]:
    import tokenizers

    from orchestrator.data.config import DataConfig
    from orchestrator.data.corpus.corpus import open_corpus
    from orchestrator.data.tokens.model_tokenizer import read_tokenizer

    library = tokenizers.Tokenizer.from_str(read_tokenizer(tokenizer).definition)
    batches: dict[int, list[str]] = {}
    size = 0
    for document in map(bytes, open_corpus(DataConfig(source=source))):
        if size >= PLAIN_BYTES and size // PLAIN_BATCH_BYTES not in batches:
            break
        batches.setdefault(size // PLAIN_BATCH_BYTES, []).append(document.decode())
        size += len(document)
    began = time.perf_counter()
    for batch in batches.values():
        library.encode_batch(batch, add_special_tokens=False)
    return {"plain_mb_per_s": size / 1e6 / (time.perf_counter() - began)}


if __name__ == "__main__":
    sys.stdout.write(json.dumps({"own": _own, "plain": _plain}[sys.argv[1]](*sys.argv[2:])) + "\n")
