"""The texts and the settings that several parts use."""

from __future__ import annotations

import json
import sysconfig
from itertools import cycle, islice
from pathlib import Path

from benchmarks.testbed.cluster import SMALL_MODEL
from benchmarks.testbed.netlab.lab import ROOT

RELEASES = ROOT / "tests" / "releases"
CORPUS = f"data.source={RELEASES / '54b2d36e' / 'corpus.txt'}"
TINY_RUN = (*SMALL_MODEL, CORPUS, "data.tokenizer=bytes", "train.num_microbatches=4", "layout.stages=2")
"""Its model is so small that a training costs what Tessera adds to the arithmetic."""
TEXT_CHARACTERS = 1500


def write_texts(path: Path, count: int, characters: int = TEXT_CHARACTERS) -> str:
    """Write the beginnings of the standard library's modules as JSON lines, and return the file's name."""
    modules = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    texts = [module.read_text(errors="ignore")[:characters] for module in modules]
    numbered = (f"{number} {text}" for number, text in enumerate(islice(cycle(texts), count)))  # so none is a copy
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in numbered))
    return path.name
