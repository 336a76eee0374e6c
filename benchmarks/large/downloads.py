"""A participant downloads the middle one of three stages from a local server, is killed halfway, and starts again."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

from actors.shards.source_weights import SourceWeights
from actors.shards.storage.frozen_weights import WeightChunks
from benchmarks.large.shapes import shape_of, write_model
from benchmarks.testbed.hub import COMMIT, NAME, serving
from sharding.plan.partition import partition, stage_parameters
from sharding.pretrained.files import WeightFiles
from sharding.pretrained.stage_tensors import stage_files
from tests.worlds.runtime.numpy_model import base_spec

MODEL = shape_of("llama-3.1-8b", hidden_size=512, intermediate_size=1792, vocab_size=16_032)
FILE_BYTES = 5_000_000_000 // 64
"""The model and its files are 64 times smaller than the published ones."""


def stage_digest(source: str, pin: str) -> str:
    """Get the stage as a participant does, and return a hash of its tensors."""
    model = replace(MODEL, pretrained=source, revision=COMMIT, pretrained_hash=pin)
    spec = replace(base_spec(3, 1), model=model).serving(1)
    return WeightChunks(spec, SourceWeights(spec, lambda event: None, lambda: True).prepare()).offer.digest


def measure(folder: Path, options: argparse.Namespace) -> dict[str, float]:
    """Return the bytes that the server has sent over those of the stage, and what whole files would have taken."""
    saved = write_model(folder / "model", MODEL, FILE_BYTES)
    stage = partition(MODEL, 3)[1]
    files = WeightFiles.of(str(saved), "")
    needed = 2 * stage_parameters(MODEL, stage)
    with serving(saved) as hub:
        command = [sys.executable, "-m", __name__, NAME, files.pin()]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("HF_")}
        environment |= {"HF_ENDPOINT": hub.url, "HF_HOME": str(folder / "home")}

        def kill_halfway(body: bytes) -> bytes:
            if hub.sent_bytes > needed / 2:
                first.kill()
            return body

        hub.change = kill_halfway
        first = subprocess.Popen(command, env=environment)
        if first.wait(600) >= 0:
            raise SystemExit("The first download has ended before the kill.")
        if subprocess.check_output(command, env=environment, text=True, timeout=600) != stage_digest(str(saved), ""):
            raise SystemExit("The downloaded tensors differ from those of the model.")
    whole = sum(len(hub.files[name]) for name in stage_files(MODEL, stage, files))
    return {"download_ratio": hub.sent_bytes / needed, "download_ratio_of_whole_files": whole / needed}


if __name__ == "__main__":
    sys.stdout.write(stage_digest(*sys.argv[1:]))
