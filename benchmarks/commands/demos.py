"""The commands that bring their own model and size. Each takes minutes, so each runs once."""

from __future__ import annotations

import argparse
from pathlib import Path

from benchmarks.commands.inputs import write_texts
from benchmarks.commands.terminal import terminal


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the times. The open demo gets a last step, and the trial a width, since both would go by the clock."""
    source = f"data.source={write_texts(folder / 'texts.jsonl', 150, characters=100_000)}"
    small = ["model.hidden_size=32", "model.intermediate_size=48", "train.seq_len=16", "train.steps=8"]
    trial = ["--config", "my-runs/quickstart.yaml", "--width", "32"]
    with terminal(folder, "demos", options) as shell:
        shell.user.run("init")
        for arguments in (["quickstart"], ["open-demo", source, *small], ["trial", *trial, source]):
            if shell.wants(arguments[0]):
                shell.once(*arguments)
    return shell.figures
