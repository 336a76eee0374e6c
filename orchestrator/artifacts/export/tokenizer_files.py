"""The tokenizer of an export, which begins a text as the model's training did."""

from __future__ import annotations

import json
from typing import Any

import tokenizers

from orchestrator.artifacts.export.saved_model import SavedModel
from orchestrator.data.tokens.tokenizer import DEFINITION_FILE, SETTINGS_FILE


def bos_id(saved: SavedModel) -> int | None:
    """Return the one token that programs such as llama.cpp put before each prompt, also before that of a chat."""
    tokenizer = saved.tokenizer
    if saved.is_chat:
        return tokenizer.tokenizer.beginning
    return next(filter(tokenizer.token_name, reversed(tokenizer.opening)), None)


def tokenizer_files(saved: SavedModel, *, for_gguf: bool = False) -> dict[str, str]:
    """Return name -> content. With `for_gguf`, the tokenizer adds no separator: llama.cpp follows `add_bos_token`.

    Otherwise it adds one for a chat model, too. `apply_chat_template` adds nothing to what the template writes.
    """
    tokenizer = saved.tokenizer
    files = tokenizer.files()
    own = _own_opening(saved)
    first = own if for_gguf else _trained_opening(saved)
    return files | {
        SETTINGS_FILE: json.dumps(_settings(saved, json.loads(files[SETTINGS_FILE])), indent=2) + "\n",
        DEFINITION_FILE: _as_trained(files[DEFINITION_FILE], own, first),
    }


def gguf_changes_tokens(saved: SavedModel) -> bool:
    """Whether the tokenizer of an export `for_gguf` begins a text in another way than the training did."""
    return _own_opening(saved) != _trained_opening(saved)


def _own_opening(saved: SavedModel) -> list[int]:
    beginning = saved.tokenizer.tokenizer.beginning
    return [] if beginning is None else [beginning]


def _trained_opening(saved: SavedModel) -> list[int]:
    return list(filter(saved.tokenizer.token_name, saved.tokenizer.opening))


def _settings(saved: SavedModel, settings: dict[str, Any]) -> dict[str, Any]:
    tokenizer = saved.tokenizer
    if not saved.is_chat:  # programs take a template as a sign of a chat model
        del settings["chat_template"]
    # llama.cpp and the pipelines of transformers stop at this token, whatever config.json says.
    end = settings["added_tokens_decoder"].get(str(saved.model.separator_id), {})
    if end.get("special") and not saved.is_chat:
        settings["eos_token"] = end["content"]
    if "eos_token" not in settings and saved.end_ids and (name := tokenizer.token_name(saved.end_ids[0])):
        settings["eos_token"] = name
    if "eos_token" in settings:
        settings.setdefault("pad_token", settings["eos_token"])
    # Unless it is told, Ollama begins each prompt of Qwen3 with a token that the model has never seen there.
    bos = bos_id(saved)
    settings["add_bos_token"] = bos is not None
    if bos is not None and bos != tokenizer.tokenizer.beginning:
        settings["bos_token"] = tokenizer.token_name(bos)
    # transformers truncates at this length, which is that of the model that the tokenizer was made for.
    stated = settings.get("model_max_length")
    if not saved.model.is_pretrained or (isinstance(stated, int | float) and stated < saved.context):
        settings["model_max_length"] = saved.context
    return settings


def _as_trained(definition: str, own: list[int], first: list[int]) -> str:
    """Return a tokenizer.json that neither truncates nor pads, and adds nothing but the tokens `first` before a text.

    `own` are those that it puts before a text already. It may put the same ones behind it, as that of T5 does.
    """
    library: Any = tokenizers.Tokenizer.from_str(definition)
    library.no_truncation()
    library.no_padding()
    if library.encode("").ids == own == first:
        return str(library.to_str())
    names = {token: library.id_to_token(token) for token in first}

    def text(sequence: str, type_id: int) -> list[dict[str, Any]]:
        opening = [{"SpecialToken": {"id": name, "type_id": type_id}} for name in names.values()]
        return [*opening, {"Sequence": {"id": sequence, "type_id": type_id}}]

    # The library's constructor would read a colon or a dollar sign in a token's name as a part of the template.
    processor = {
        "type": "TemplateProcessing",
        "single": text("A", 0),
        "pair": text("A", 0) + text("B", 1),
        "special_tokens": {name: {"id": name, "ids": [token], "tokens": [name]} for token, name in names.items()},
    }
    changed = json.loads(library.to_str()) | {"post_processor": processor}
    return str(tokenizers.Tokenizer.from_str(json.dumps(changed)).to_str())
