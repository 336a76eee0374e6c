"""The model and the texts of `scripts/bench finetune`. Both texts come with Python, so no data set is downloaded."""

from __future__ import annotations

import json
from pathlib import Path
from pydoc_data.topics import topics

MODEL = "HuggingFaceTB/SmolLM2-135M"
CODE = "stdlib"
"""`data.source` of the source code: Python's standard library."""
MIN_PARAGRAPH = 120
"""Characters. Shorter ones are mostly headings and sentences that lead to an example."""


def prose_documents() -> list[str]:
    """Return English prose: the topics of the Python Language Reference, without code, tables and repetitions."""
    seen: set[str] = set()
    documents = []
    for _, text in sorted(topics.items()):
        blocks = (block for block in text.split("\n\n") if block[:1].isalpha() and "===" not in block)
        paragraphs = dict.fromkeys(" ".join(block.split()) for block in blocks)
        if new := [one for one in paragraphs if len(one) >= MIN_PARAGRAPH and one not in seen]:
            seen.update(new)
            documents.append("\n\n".join(new))
    return documents


def write_prose(folder: Path) -> str:
    """Write the prose into a folder; return its `data.source`."""
    path = folder / "prose.jsonl"
    path.write_text("".join(json.dumps({"text": text}) + "\n" for text in prose_documents()))
    return str(path)
