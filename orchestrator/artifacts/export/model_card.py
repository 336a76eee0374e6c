"""The README.md of an export. It names no folder of the machine, because it is published with the model."""

from __future__ import annotations

import re
from itertools import pairwise

import yaml

from orchestrator.artifacts.export.base_model import base_name, is_from_hub
from orchestrator.artifacts.export.saved_model import SavedModel
from orchestrator.artifacts.saved.saved_data import samples_per_step
from orchestrator.artifacts.saved.saved_settings import saved_settings
from orchestrator.telemetry.format.text import count, shorten
from sharding.config import ModelConfig
from sharding.plan.frozen_sizes import ROUNDED
from sharding.plan.presets import adapted_matrices
from sharding.train_config import TrainConfig

_HUB_LICENSES = re.compile(
    r"apache-2\.0|mit|bsd-[23]-clause|cc0-1\.0|cc-by(-nc)?(-sa|-nd)?-4\.0|[al]?gpl-3\.0|mpl-2\.0|openrail|odc-by|unlicense"
)
BOUNDARIES = (
    "It was trained with the codec `transform`, which replaces channels between pipeline stages. So it needs "
    "`modeling_tessera.py`, and programs that do not run this file cannot load it. A call without a cache rounds "
    "as the training did, which depends a little on later tokens. `generate` does not round, and neither does any "
    "call after `model.config.boundary_rounding = False`: use that to score texts."
)
CUSTOM_BLOCK = "Its layers are a custom block, whose code is in `block.py`. Only transformers runs that file."
ONLY_CONVERTS = (
    "This folder is only for llama.cpp's converter. Its tokenizer leaves out the token with which every text began in "
    "training. llama.cpp adds that token, but transformers would not: for any other use, export without `--for-gguf`."
)


def model_card(saved: SavedModel, parameters: int, dtype: str, *, adapter: bool, only_converts: bool = False) -> str:
    """Return the card of a model or an adapter with this many parameters of this dtype.

    only_converts: the export is only right for llama.cpp's converter.
    """
    model = saved.model
    manifest = saved.manifest
    metadata: dict[str, object] = {
        "library_name": "peft" if adapter else "transformers",
        "pipeline_tag": "text-generation",
        "tags": ["tessera", *(["lora"] if adapter else [])],
    }
    if only_converts:  # the Hub would show how to load it with that library
        del metadata["library_name"]
    if hub := next((source for source in (model, saved.base) if source is not None and is_from_hub(source)), None):
        metadata["base_model"] = hub.pretrained
    if saved.license:  # the Hub refuses a card with a name that it does not know
        known = re.sub(r"\s+", "-", saved.license.strip().lower())
        metadata["license"] = known if _HUB_LICENSES.fullmatch(known) else "other"
    origin = _code(base_name(model)) if model.is_pretrained else "none: it began with random values"
    facts = [
        f"Base model: {origin}" + (f" at {_code(model.revision)}" if is_from_hub(model) else ""),
        f"Parameters: {count(parameters)}, {dtype}",
        *_steps(saved),
    ]
    if saved.license:
        facts.append(f"Licence: {_code(saved.license)}")
    if saved.tokenizer.document_start is not None:
        facts.append(f"A text begins with the ids {saved.tokenizer.opening}, and has never attended to another one")
        if saved.is_chat and not only_converts:
            facts.append("A conversation begins as its template says: tokenise it with `add_special_tokens=False`")
    if model.lora_rank:
        facts.append(
            f"LoRA: rank {model.lora_rank}, alpha {model.lora_alpha:g}, on {', '.join(adapted_matrices(model))}"
            + ("" if adapter else "; merged")
        )
    if model.published_format:
        facts.append(f"Base weights: published in {model.published_format}" + ("" if adapter else ", and widened here"))
    if model.frozen in ROUNDED:
        facts.append(f"Base weights during training: quantised to {model.published_4bit or model.frozen}")
    if manifest.loss is not None:
        facts.append(f"Training loss: {manifest.loss:.4f} nats per token")
    parts = [
        f"---\n{yaml.safe_dump(metadata, sort_keys=False)}---",
        f"# {_code(manifest.run)}",
        f"A {'LoRA adapter' if adapter else 'language model'} trained with Tessera.",
        "\n".join(f"- {fact}" for fact in facts),
        *([CUSTOM_BLOCK] if model.block and not adapter else []),
        *([BOUNDARIES] if saved.boundaries else []),
        ONLY_CONVERTS if only_converts else f"```python\n{_usage(saved, adapter)}```",
    ]
    return "\n\n".join(parts) + "\n"


def _steps(saved: SavedModel) -> list[str]:
    """Return the facts about steps and the lengths of their rows. A checkpoint knows the phases of its corpus only."""
    manifest = saved.manifest
    steps = manifest.id.commit
    train = saved_settings(manifest).get("train", {})
    rows = TrainConfig(seq_len=saved.seq_len, earlier_rows=train.get("earlier_rows", ""))
    samples = manifest.data_position.get("samples")
    is_from_first_step = not isinstance(samples, int) or samples == steps * samples_per_step(train)
    if is_from_first_step and not rows.earlier_rows:
        return [f"Steps: {steps:,}, on sequences of {saved.seq_len:,} tokens"]
    facts = [f"Steps: {steps:,}, the last of them on sequences of {saved.seq_len:,} tokens"]
    if rows.earlier_rows and isinstance(samples, int):
        borders = pairwise((0, *rows.lengthened_at, samples))
        phases = (
            f"{end - start:,} sequences of {length:,} tokens"
            for (start, end), length in zip(borders, rows.row_lengths, strict=True)
        )
        facts.append(f"Phases on its last corpus: {', then '.join(phases)}")
    return facts


def loader_of(model: ModelConfig, *, adapter: bool) -> str:
    """Return the name of the class of peft or transformers that loads an export with the names that it has."""
    config = model.generic.config if model.generic else {}
    is_wrapped = "text_config" in config or "vision_config" in config
    if is_wrapped and not any(str(name).endswith("ForCausalLM") for name in config.get("architectures") or ()):
        return "AutoPeftModel" if adapter else "AutoModelForImageTextToText"
    return "AutoPeftModelForCausalLM" if adapter else "AutoModelForCausalLM"


def _usage(saved: SavedModel, adapter: bool) -> str:
    kind = loader_of(saved.model, adapter=adapter)
    trust = ", trust_remote_code=True" if saved.boundaries or saved.model.block else ""
    inputs = 'tokenizer("The", return_tensors="pt")'
    if saved.is_chat:
        inputs = (
            'tokenizer.apply_chat_template(\n    [{"role": "user", "content": "Hello!"}], add_generation_prompt=True, '
            'return_dict=True, return_tensors="pt"\n)'
        )
    return (
        (f"from peft import {kind}\nfrom transformers import " if adapter else f"from transformers import {kind}, ")
        + "AutoTokenizer\n\n"
        'folder = "."  # the one that has this file\n'
        f"tokenizer = AutoTokenizer.from_pretrained(folder{trust})\n"
        f"model = {kind}.from_pretrained(folder{trust})\n"
        f"inputs = {inputs}\n"
        "print(tokenizer.decode(model.generate(**inputs, max_new_tokens=50)[0]))\n"
    )


def _code(text: str) -> str:
    """Return a user's text as a code span of Markdown, in which nothing is markup."""
    line = shorten(text, 200)
    fence = "`" * (1 + max(map(len, re.findall("`+", line)), default=0))
    return f"`{line}`" if len(fence) == 1 else f"{fence} {line} {fence}"
