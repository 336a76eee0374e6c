"""The commands with which a run is prepared."""

from __future__ import annotations

import argparse
import shutil
from pathlib import Path

from huggingface_hub import snapshot_download

from benchmarks.commands.inputs import TINY_RUN, write_texts
from benchmarks.commands.terminal import SIZES, terminal

TOKENIZER = "openai-community/gpt2"
TEXTS = (2, 15_000)
MEMBERS = (2, 64)
TOKENIZE = """
import json, numpy, tokenizers
tokenizer = tokenizers.Tokenizer.from_pretrained({tokenizer!r})
rows = tokenizer.encode_batch_fast([json.loads(line)["text"] for line in open({file!r})])
numpy.concatenate([numpy.array(row.ids, "u2") for row in rows]).tofile("plain.bin")
"""


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the times. `plan` gets each shipped config that has a file of participants."""

    def forget() -> None:
        for name in ("made", ".cache"):
            shutil.rmtree(folder / name, ignore_errors=True)

    with terminal(folder, "preparing", options) as shell:
        shell.user.run("init")
        shell.repeat(["init", "made"], reset=forget)
        shell.repeat(["config", "optimizer.lr"], "small")
        shell.repeat(["config", "--markdown"], "large")
        shell.repeat(["completion", "bash"])
        shell.repeat(["doctor"])
        for size, members in zip(SIZES, MEMBERS, strict=True):
            addresses = [f"--address=127.0.0.1:{47000 + number}" for number in range(members)]
            run = [*TINY_RUN, f"layout.replicas={members // 2}", f"train.num_microbatches={members}"]
            shell.repeat(["invite", *run, "--out", "made", *addresses], size, reset=forget)
        if shell.wants("tokenize", "data"):
            snapshot_download(TOKENIZER, allow_patterns=["config.json", "tokenizer*.json"])
        for size, count in zip(SIZES, TEXTS, strict=True):
            file = write_texts(folder / f"{size}.jsonl", count)
            controls = {"control": TOKENIZE.format(tokenizer=TOKENIZER, file=file)}
            shell.repeat(
                ["tokenize", file, "made", f"data.tokenizer={TOKENIZER}"], size, controls=controls, reset=forget
            )
            shell.repeat(["data", f"data.source={file}", "train.seq_len=16"], size, reset=forget)
        for participants in sorted(folder.glob("my-runs/*.participants.yml")):
            name = participants.name.partition(".")[0]
            shell.repeat(["plan", "--config", f"my-runs/{name}.yaml", "--participants", str(participants)], name)
    return shell.figures
