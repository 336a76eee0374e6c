"""The files of the pretrained model that training has not changed, and that an export therefore keeps.

These are its licences and its processor's config, and its tokenizer's further files if the run has the same vocabulary.
A folder is listed and searched by patterns. On the Hub, only the names in `OF_MODEL` and `OF_TOKENIZER` and the
processor's configs are asked for.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path

from orchestrator.artifacts.export.saved_model import SavedModel
from orchestrator.data.corpus.files import MAX_WHOLE
from sharding.pretrained.hub import PretrainedError, is_folder, model_file
from sharding.pretrained.wrong_files import read_small_file

OF_TOKENIZER = ("tokenizer.model", "vocab.json", "merges.txt", "added_tokens.json")
"""The tokenizer's files. llama.cpp's converter needs `tokenizer.model`."""
OF_MODEL = ("LICENSE", "LICENSE.txt", "LICENSE.md", "NOTICE", "NOTICE.txt", "USE_POLICY.md")
"""The licences and notices."""
_OF_TOKENIZER = re.compile(
    r"(tokenizer|spiece|sentencepiece.*)\.model.*|vocab\.\w+|merges\.txt|(added_tokens|tekken)\.json|.*\.tiktoken"
)
_OF_MODEL = re.compile(
    r".*(licen[cs]e|notice|copying|copyright|policy|terms).*|.*processor_config\.json", re.IGNORECASE
)
_REPLACED = re.compile(
    r"\..*|.*\.(safetensors|bin|pth?|index\.json)|(adapter_|generation_)?config\.json|special_tokens_map\.json|chat_template\..*"
)
"""Weights, configs and hidden files. They are neither copied nor reported: the export writes its own."""
MAX_BYTES = 64 << 20


@dataclass
class Carried:
    """What an export takes from the pretrained model."""

    files: dict[str, Path] = field(default_factory=dict)
    left_out: list[str] = field(default_factory=list)
    """The names of the files that it does not take."""


def carried_files(saved: SavedModel, written: Collection[str]) -> Carried:
    """Return the files to copy beside those that are `written`."""
    carried = Carried()
    base = saved.base
    if base is None:
        return carried
    try:
        has_tokenizer = _has_vocabulary(saved, model_file(base.pretrained, base.revision, "tokenizer.json"))
        names = [*OF_MODEL, *OF_TOKENIZER, "preprocessor_config.json", "processor_config.json"]
        if is_folder(base.pretrained):
            names = sorted(path.name for path in Path(base.pretrained).expanduser().iterdir())
        for name in (name for name in names if name not in written and not _REPLACED.fullmatch(name)):
            if (path := model_file(base.pretrained, base.revision, name)) is None:
                continue
            is_wanted = _OF_MODEL.fullmatch(name) or (has_tokenizer and _OF_TOKENIZER.fullmatch(name))
            if is_wanted and path.stat().st_size <= MAX_BYTES:
                carried.files[name] = path
            else:
                carried.left_out.append(name)
    except PretrainedError, OSError:
        carried.left_out.append("any licence and tokenizer.model, which could not be fetched")
    return carried


def _has_vocabulary(saved: SavedModel, definition: Path | None) -> bool:
    """Whether the run's tokenizer has the learned vocabulary of this tokenizer.json, which other files repeat."""
    try:
        own = json.loads(saved.tokenizer.tokenizer.dump())["model"]["vocab"]
        return definition is not None and own == json.loads(read_small_file(definition, MAX_WHOLE))["model"]["vocab"]
    except ValueError, LookupError, TypeError:
        return False
