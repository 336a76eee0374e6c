"""Writes a trained model as a folder that transformers loads, or its adapter as one that peft loads.

`tessera export` calls `export_model` with a `SavedModel`. It gathers the weights (`weights.py`), the configs, the
tokenizer and the model card, and writes them to a folder that changes only at the end (`new_folder.py`). The *base* is
the pretrained model that the run has started from, if any.

Only a few rows of one tensor are in memory at a time, and torch is imported only for a custom block.

Every export has the tokenizer and README.md. The rest depends on the model:

    whole model          config.json, generation_config.json, model*.safetensors, and a Modelfile if Ollama can run it
    adapter              adapter_config.json, adapter_model.safetensors
    with a custom block  also the user's layer as block.py, and the modules that run it (`custom_block.py`)
    with `boundaries`    also modeling_tessera.py and tables, for the channels that a codec replaced (`boundaries.py`)

A *generic* model is computed by the modules of transformers, and a *new architecture* is a model that was trained from
scratch from a config.json.
"""

from __future__ import annotations

import dataclasses
import json
import math
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from checkpoint.storage.urls import local_path
from orchestrator.artifacts.export.base_model import GENERATION_CONFIG, base_file, is_from_hub
from orchestrator.artifacts.export.boundaries import MODULE, boundary_config, boundary_weights, modelling_file
from orchestrator.artifacts.export.carried_files import carried_files
from orchestrator.artifacts.export.model_card import loader_of, model_card
from orchestrator.artifacts.export.modelfile import modelfile
from orchestrator.artifacts.export.new_folder import ExportError, check_folder, new_folder
from orchestrator.artifacts.export.safetensors_files import write_shards, write_weights
from orchestrator.artifacts.export.saved_model import SavedModel
from orchestrator.artifacts.export.tokenizer_files import bos_id, gguf_changes_tokens, padding_id, tokenizer_files
from orchestrator.artifacts.export.trained_rows import with_row_adapters
from orchestrator.artifacts.export.weights import (
    ORIGINAL,
    adapter_weights,
    model_weights,
    modules_with_rows,
)
from orchestrator.artifacts.saved.saved_tokenizer import sentencepiece_of
from orchestrator.data.tokens.model_tokenizer import SENTENCEPIECE_FILE
from sharding.config import ModelConfig
from sharding.plan.presets import adapted_matrices
from sharding.pretrained.config_file import config_of
from sharding.pretrained.families import settings_of
from sharding.pretrained.hub import CONFIG

DTYPES = {"auto": "", ORIGINAL: ORIGINAL, "fp32": "float32", "bf16": "bfloat16", "fp16": "float16"}
SHARD_BYTES = 2_000_000_000
KEPT_SAMPLING = ("do_sample", "temperature", "top_p", "top_k", "min_p", "typical_p")
"""Generation settings that are kept only if the model samples. Otherwise transformers refuses to save them."""
TRANSFORMERS_VERSION = "4.46.0"
"""The release whose keys config.json has. Without a version, transformers 4.57 wrongly calls the tokenizer
incorrect."""

PADS_POSITIONS = ("xglm",)
"""These models would also take the padding id for a position, whose vector they erase."""


@dataclass(frozen=True)
class Exported:
    """What was written."""

    parameters: int
    dtype: str
    """torch's name."""
    nbytes: int
    left_out: tuple[str, ...] = ()
    """The files of the pretrained model that the export does not have."""
    only_converts: bool = False
    """Whether it is only for llama.cpp's converter, since transformers would encode texts wrongly with it."""


def export_model(
    saved: SavedModel,
    folder: Path,
    *,
    adapter: bool = False,
    dtype: str = "auto",
    overwrite: bool = False,
    shard_bytes: int = SHARD_BYTES,
    progress: Callable[[int, int], None] = lambda done, total: None,
    for_gguf: bool = False,
) -> Exported:
    """Write a model. After an error, the folder is as it was.

    Args:
        saved: from `open_saved_model`.
        folder: new or empty.
        adapter: write only LoRA's matrices. Otherwise they are merged.
        dtype: a key of DTYPES. `auto`: that of the pretrained model if the cast is lossless, and else fp32.
            `original`: that of the pretrained model in any case.
        overwrite: replace the model in a folder that is not empty.
        shard_bytes: of a file of weights at most, unless one tensor is larger.
        progress: gets the bytes that are written, and those of all weights.
        for_gguf: let the tokenizer add no separator. llama.cpp's converter knows a BPE by the ids of a fixed text.

    Raises ValueError (ExportError, CheckpointError, PretrainedError).
    """
    if saved.model.ends is not None:
        raise ExportError(
            f"This model has layers of the codec {saved.model.ends.codec!r}, which transformers does not know. "
            "`tessera generate` runs it."
        )
    _check_is_no_source(saved, folder)
    check_folder(folder, overwrite=overwrite)
    block = None
    if saved.model.block and not adapter:
        from orchestrator.artifacts.export.custom_block import ExportedBlock

        block = ExportedBlock(saved.model, saved.seq_len)
        saved = dataclasses.replace(saved, model=block.model)
    if adapter:
        rows = list(modules_with_rows(saved.model).values()), len(saved.model.trained_tokens)
        configs = {"adapter_config.json": with_row_adapters(_adapter_config(saved), *rows)}
        chosen = "" if dtype == ORIGINAL else DTYPES[dtype]  # the pretrained model has no adapter
        weights = [dataclasses.replace(weight, dtype=chosen or weight.dtype) for weight in adapter_weights(saved)]
    else:
        weights, is_tied = model_weights(saved, DTYPES[dtype])
        configs = _model_configs(saved, weights[0].dtype, is_tied, block.config() if block else {})
    parameters = sum(math.prod(weight.shape) for weight in weights)
    texts = {name: json.dumps(content, indent=2) + "\n" for name, content in configs.items()}
    texts |= tokenizer_files(saved, configs.get(CONFIG, {}).get("model_type", ""), for_gguf=for_gguf)
    only_converts = for_gguf and gguf_changes_tokens(saved)
    texts["README.md"] = model_card(saved, parameters, weights[0].dtype, adapter=adapter, only_converts=only_converts)
    if not adapter:
        texts |= modelfile(saved, folder)
    if block is not None:
        weights += list(block.tied_weights(weights))
        texts |= block.files
    if saved.boundaries:
        weights += boundary_weights(saved)
        texts[f"{MODULE}.py"] = modelling_file(saved)
    carried = carried_files(saved, texts)
    has_pieces = SENTENCEPIECE_FILE in carried.files
    pieces = None if has_pieces else sentencepiece_of(saved.data, saved.tokenizer.tokenizer, saved.store)
    done = 0
    total = sum(weight.nbytes for weight in weights)

    def advance(written: int) -> None:
        nonlocal done
        done += written
        progress(done, total)

    with new_folder(folder, total + sum(map(len, texts.values())), overwrite=overwrite) as unfinished:
        if adapter:
            write_weights(unfinished / "adapter_model.safetensors", weights, advance)
        else:
            write_shards(unfinished, weights, shard_bytes, advance)
        for name, text in texts.items():
            (unfinished / name).write_text(text, encoding="utf-8")
        for name, path in carried.files.items():
            shutil.copyfile(path, unfinished / name)
        if pieces:
            (unfinished / SENTENCEPIECE_FILE).write_bytes(pieces)
    return Exported(parameters, weights[0].dtype, total, tuple(carried.left_out), only_converts)


def _check_is_no_source(saved: SavedModel, folder: Path) -> None:
    """Raise ExportError if the export would overwrite the checkpoints or the base model."""
    sources = {"the checkpoints": local_path(saved.url), "the base model": saved.base and saved.base.pretrained}
    for what, path in sources.items():
        if path and Path(path).resolve() == folder.resolve():
            raise ExportError(f"{folder} is the folder of {what}. Name a new folder.")


def _model_configs(saved: SavedModel, dtype: str, is_tied: bool, of_block: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the contents of config.json and generation_config.json by file name. `of_block`: a block's entries."""
    model = saved.model
    original = base_file(saved.base, CONFIG)
    model = dataclasses.replace(model, tie_embeddings=is_tied, max_positions=saved.context)
    ends = list(saved.end_ids)
    beginning = bos_id(saved)
    tokens = {
        "bos_token_id": original.get("bos_token_id") if beginning is None else beginning,
        "eos_token_id": ends[0] if len(ends) == 1 else ends or None,
    }
    recommended = base_file(saved.base, GENERATION_CONFIG)
    unused = ("_from_model_config", *(() if recommended.get("do_sample") else KEPT_SAMPLING))
    generation = {key: value for key, value in recommended.items() if key not in unused}
    if generation.get("max_length") == original.get("max_position_embeddings", 0):
        generation["max_length"] = saved.context  # `generate` would stop at the base model's length
    tokens["transformers_version"] = original.get("transformers_version") or TRANSFORMERS_VERSION
    if model.is_new_architecture:  # its config was written by the run's version of transformers
        tokens["transformers_version"] = f"{model.transformers_version}.0"
    of_boundaries = boundary_config(saved) if saved.boundaries else {}
    config = config_of(model, dtype, original) | tokens | of_block | of_boundaries
    padding = model.pad_token_id if 0 <= model.pad_token_id < model.vocab_size else None
    if padding is None and model.is_new_architecture:
        padding = padding_id(saved)
        if config["model_type"] not in PADS_POSITIONS:
            config["pad_token_id"] = padding
    return {
        CONFIG: config,
        GENERATION_CONFIG: generation
        | tokens
        | {"pad_token_id": next(iter(ends), None) if padding is None else padding},
    }


def _adapter_config(saved: SavedModel) -> dict[str, Any]:
    """Return the content of peft's adapter_config.json. Raises ExportError if no adapter can express the model."""
    model = saved.model
    if not model.lora_rank:
        raise ExportError("This model was trained without LoRA, so it has no adapter. Leave --adapter out.")
    base = model if is_from_hub(model) else saved.required_base()
    original = base_file(saved.base, CONFIG)
    if saved.boundaries or (original and not model.generic and _computes_otherwise(saved, original)):
        raise ExportError(
            "The run has changed how the base model computes (codec, model.rope_… or model.norm_eps), which an adapter "
            "cannot say. Leave --adapter out."
        )
    task: dict[str, Any] = {"task_type": "CAUSAL_LM"}
    if (loader := loader_of(model, adapter=False)) != "AutoModelForCausalLM":  # peft has no task for such a class
        task = {"task_type": None, "auto_mapping": {"base_model_class": loader, "parent_library": "transformers"}}
    return {
        "peft_type": "LORA",
        **task,
        "base_model_name_or_path": base.pretrained,
        "revision": base.revision or None,
        "r": model.lora_rank,
        "lora_alpha": int(model.lora_alpha) if model.lora_alpha == int(model.lora_alpha) else model.lora_alpha,
        "lora_dropout": model.lora_dropout,
        "target_modules": _target_modules(model),
        "bias": "none",
        "inference_mode": True,
    }


def _target_modules(model: ModelConfig) -> list[str]:
    """Return peft's `target_modules`. Generic models get full paths: suffixes would match vision and MoE layers too."""
    if custom := model.custom:
        adapted = [custom.kind(layer).matrices(adapted_matrices(model)) for layer in range(model.num_layers)]
        return [f"model.layers.{layer}.{name}" for layer, names in enumerate(adapted) for name in names]
    if not (generic := model.generic):
        return adapted_matrices(model)
    matrices = ((layer, matrix) for layer in range(model.num_layers) for matrix in generic.kind(layer).matrices)
    return [
        f"{generic.layers_path}.{layer}.{matrix.module}"
        for layer, matrix in matrices
        if matrix.is_target(model.lora_targets)
    ]


def _computes_otherwise(saved: SavedModel, original: dict[str, Any]) -> bool:
    """Whether the run has changed a rotary or norm setting of the base model, whose config is `original`."""
    theirs = {"rope_scaling": "none"} | settings_of(original)
    return any(getattr(saved.model, name) != theirs[name] for name in theirs if name.startswith(("rope_", "norm_")))
