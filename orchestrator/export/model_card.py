"""The README.md of an export. It names no folder of the machine, because it is published with the model."""

from __future__ import annotations

import re

import yaml

from orchestrator.export.base_model import base_name, is_from_hub
from orchestrator.export.saved_model import SavedModel
from orchestrator.telemetry.format.text import count, shorten
from sharding.config import ModelConfig
from sharding.plan.frozen_sizes import ROUNDED
from sharding.plan.presets import adapted_matrices

_HUB_LICENSES = re.compile(
    r"apache-2\.0|mit|bsd-[23]-clause|cc0-1\.0|cc-by(-nc)?(-sa|-nd)?-4\.0|[al]?gpl-3\.0|mpl-2\.0|openrail|odc-by|unlicense"
)
BOUNDARIES = (
    "It was trained with the codec `transform`, which replaces channels between pipeline stages. So it needs "
    "`modeling_tessera.py`, and programs that do not run this file cannot load it. A call without a cache rounds "
    "as the training did, which depends a little on later tokens. `generate` does not round, and neither does any "
    "call after `model.config.boundary_rounding = False`: use that to score texts."
)


def model_card(saved: SavedModel, parameters: int, dtype: str, *, adapter: bool) -> str:
    """Return the card of a model or an adapter with this many parameters of this type."""
    model = saved.model
    manifest = saved.manifest
    metadata: dict[str, object] = {
        "library_name": "peft" if adapter else "transformers",
        "pipeline_tag": "text-generation",
        "tags": ["tessera", *(["lora"] if adapter else [])],
    }
    if hub := next((one for one in (model, saved.base) if one is not None and is_from_hub(one)), None):
        metadata["base_model"] = hub.pretrained
    if saved.license:  # the Hub refuses a card with a name that it does not know
        known = re.sub(r"\s+", "-", saved.license.strip().lower())
        metadata["license"] = known if _HUB_LICENSES.fullmatch(known) else "other"
    origin = _code(base_name(model)) if model.is_pretrained else "none: it began with random values"
    facts = [
        f"Base model: {origin}" + (f" at {_code(model.revision)}" if is_from_hub(model) else ""),
        f"Parameters: {count(parameters)}, {dtype}",
        f"Steps: {manifest.id.commit:,}, on sequences of {saved.seq_len:,} tokens",
    ]
    if saved.license:
        facts.append(f"Licence: {_code(saved.license)}")
    if saved.tokenizer.document_start is not None:
        facts.append(f"A text begins with the ids {saved.tokenizer.opening}, and has never attended to another one")
        if saved.is_chat:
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
        *([BOUNDARIES] if saved.boundaries else []),
        f"```python\n{_usage(saved, adapter)}```",
    ]
    return "\n\n".join(parts) + "\n"


def loader_of(model: ModelConfig, *, adapter: bool) -> str:
    """Return the name of the class of peft or transformers that loads an export with the names that it has."""
    config = model.generic.config if model.generic else {}
    is_wrapped = "text_config" in config or "vision_config" in config
    if is_wrapped and not any(str(name).endswith("ForCausalLM") for name in config.get("architectures") or ()):
        return "AutoPeftModel" if adapter else "AutoModelForImageTextToText"
    return "AutoPeftModelForCausalLM" if adapter else "AutoModelForCausalLM"


def _usage(saved: SavedModel, adapter: bool) -> str:
    kind = loader_of(saved.model, adapter=adapter)
    trust = ", trust_remote_code=True" if saved.boundaries else ""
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
