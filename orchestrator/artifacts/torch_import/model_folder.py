"""Writes the model of a torch checkpoint as a folder of transformers, with its config and its tokenizer.

This is `tessera import`, whose result can be named in `model.pretrained`. `saved_tensors.py` reads the checkpoint, and
`model_weights.py` picks out the model's tensors and checks them against the config.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from orchestrator.artifacts.export.new_folder import check_folder, new_folder
from orchestrator.artifacts.export.safetensors_files import Weight, write_shards
from orchestrator.artifacts.torch_import.model_weights import main_type, model_weights
from orchestrator.artifacts.torch_import.saved_tensors import CheckpointError, saved_tensors
from sharding.extensions import Hook
from sharding.pretrained.config_source import config_source
from sharding.pretrained.hub import CONFIG, is_model_source, model_file
from sharding.pretrained.transformers_version import UnfitModelError

SHARD_BYTES = 2 * 10**9
COPIED = (
    *("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json"),
    *("chat_template.jinja", "generation_config.json"),
)
STALE = ("torch_dtype", "quantization_config")
"""These keys of a config describe the files of the model that it came with."""
_EMPTY_MODEL: Hook[Callable[[Mapping[str, Any]], Any]] = Hook("sharding", "library", "empty_model")
"""Builds transformers' model of a config on the meta device."""


def import_checkpoint(checkpoint: Path, folder: Path, config: str = "", key: str | None = None) -> list[Weight]:
    """Write the folder, and return its weights. Raises ValueError, and then leaves nothing behind.

    Args:
        checkpoint: a folder of `torch.distributed.checkpoint`, or a file of `torch.save`, or its folder.
        folder: new or empty.
        config: a config.json, or a model's folder or name on the Hub, whose tokenizer is copied. By default, the
            checkpoint's folder.
        key: under which the checkpoint has the model, if it has several.
    """
    check_folder(folder, overwrite=False)
    saved = saved_tensors(checkpoint)
    if not config:
        config = str(checkpoint if checkpoint.is_dir() else checkpoint.parent)
        if not Path(config, CONFIG).is_file():
            raise CheckpointError(f"The checkpoint has no {CONFIG} beside it: name one, or its model, with --model.")
    source = config_source(config, "")
    empty_model = _EMPTY_MODEL.require("tessera import")
    try:
        model = empty_model(source.content)
    except UnfitModelError as error:
        raise CheckpointError(f"The model of {config} cannot be imported: {error}.") from None
    weights = model_weights(saved, model, key)
    content = {name: value for name, value in source.content.items() if name not in STALE}
    with new_folder(folder, sum(weight.nbytes for weight in weights), overwrite=False) as unfinished:
        write_shards(unfinished, weights, SHARD_BYTES, lambda written: None)
        (unfinished / CONFIG).write_text(json.dumps(content | {"dtype": main_type(weights)}, indent=2) + "\n")
        if is_model_source(config):
            _copy_tokenizer(config, source.revision, unfinished)
    return weights


def _copy_tokenizer(model: str, revision: str, folder: Path) -> None:
    for name in COPIED:
        if (file := model_file(model, revision, name)) is not None:
            shutil.copyfile(file, folder / name)
