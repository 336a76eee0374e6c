"""Reads what `model.config` names: a config.json, a model's folder, or a model on the Hub. It opens no weights."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sharding.pretrained.families import model_config
from sharding.pretrained.hub import CONFIG, PretrainedError, is_folder, model_file, read_json


@dataclass(frozen=True)
class ConfigSource:
    """A config.json, and what lies beside it."""

    content: dict[str, Any]
    revision: str = ""
    """The commit of a model on the Hub."""
    has_tokenizer: bool = False

    @property
    def names_vocabulary(self) -> bool:
        """Whether the file says how many token ids the model has."""
        sections = (self.content, *self.content.values())
        return any(isinstance(section, dict) and "vocab_size" in section for section in sections)


def is_config_path(source: str) -> bool:
    """Whether a value of `model.config` is a path, which need not exist, and no name on the Hub."""
    return source.endswith(".json") or source.startswith(("/", ".", "~")) or os.path.exists(source)


def config_source(source: str, revision: str) -> ConfigSource:
    """Return the config at a path, or that of a model on the Hub at a revision. Raises PretrainedError."""
    if is_folder(source):
        revision = ""
    elif is_config_path(source):
        path = Path(os.path.expanduser(source))
        if not os.path.isfile(path):
            raise PretrainedError(f"{source} is no file or folder of this machine.")
        return ConfigSource(read_json(path, source))
    elif (cached := model_file(source, revision, CONFIG, required=True)) is not None:
        revision = cached.parent.name
    content = model_config(source, revision)
    return ConfigSource(content, revision, model_file(source, revision, "tokenizer.json") is not None)
