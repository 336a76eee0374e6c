"""The tokenizer of an export, which begins a text as the model's training did.

Training may put tokens before each text (its *opening*), such as a separator, that the tokenizer alone would not add.
The exported files add the same ones, and have the settings that transformers, llama.cpp and Ollama need.
"""

from __future__ import annotations

import json
from typing import Any

import tokenizers

from orchestrator.artifacts.export.saved_model import SavedModel
from orchestrator.data.tokens.tokenizer import DEFINITION_FILE, SETTINGS_FILE

MODULE = "tokenization_tessera"
MODULE_SOURCE = '''"""Loads tokenizer.json as it is. For this type of model, transformers would replace its rules."""

from transformers import PreTrainedTokenizerFast


class TesseraTokenizer(PreTrainedTokenizerFast):
    pass
'''
_QWEN_2 = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)
_QWEN_3_5 = _QWEN_2.replace(r"?\p{L}+", r"?[\p{L}\p{M}]+").replace(r"[^\s\p{L}", r"[^\s\p{L}\p{M}")
FORCED_CLASSES = {
    "qwen2": _QWEN_2,
    **dict.fromkeys(("qwen3_5", "qwen3_5_moe", "qwen3_5_moe_text", "qwen4_exp"), _QWEN_3_5),
    **dict.fromkeys(("hyperclovax_vision_v2", "siglip2")),
}
"""The types of models for which `AutoTokenizer` overrules `tokenizer_class`, with the pattern by which Qwen's classes
split a text. transformers need not be installed, so a test compares this table with the library."""


def padding_id(saved: SavedModel) -> int | None:
    """Return the special token that the tokenizer has for padding, if it has no other job."""
    padding = saved.tokenizer.tokenizer.as_subwords().padding
    return None if padding in (*saved.end_ids, *saved.tokenizer.opening) else padding


def bos_id(saved: SavedModel) -> int | None:
    """Return the one token that programs such as llama.cpp put before each prompt, also before that of a chat."""
    tokenizer = saved.tokenizer
    if saved.is_chat:
        return tokenizer.tokenizer.beginning
    return next(filter(tokenizer.token_name, reversed(tokenizer.opening)), None)


def tokenizer_files(saved: SavedModel, model_type: str, *, for_gguf: bool = False) -> dict[str, str]:
    """Return name -> content of the tokenizer's files. `model_type` is that of the config.json; empty without one.

    The exported tokenizer puts the training's whole opening before a text. That is also right for a chat model, since
    `apply_chat_template` adds nothing to what the template writes. With `for_gguf`, it adds only its *own* opening, the
    BOS if it has one, and llama.cpp adds the separator because of `add_bos_token`.
    """
    tokenizer = saved.tokenizer
    files = tokenizer.files()
    own = _own_opening(saved)
    first = own if for_gguf else _trained_opening(saved)
    settings = _settings(saved, json.loads(files[SETTINGS_FILE]))
    if model_type in FORCED_CLASSES and not _is_qwens(files[DEFINITION_FILE], FORCED_CLASSES[model_type]):
        # With this entry, `tokenizer_class` counts again. Only `trust_remote_code=True` loads the module.
        settings["auto_map"] = {"AutoTokenizer": [None, f"{MODULE}.TesseraTokenizer"]}
        files[f"{MODULE}.py"] = MODULE_SOURCE
    return files | {
        SETTINGS_FILE: json.dumps(settings, indent=2) + "\n",
        DEFINITION_FILE: _as_trained(files[DEFINITION_FILE], own, first),
    }


def _is_qwens(definition: str, pattern: str | None) -> bool:
    """Whether a tokenizer.json has the rules that Qwen's class with this pattern would give it."""
    content = json.loads(definition)
    if not any(token["content"] == "<|endoftext|>" for token in content.get("added_tokens") or ()):  # it adds that
        return False
    match content:
        case {
            "normalizer": {"type": "NFC"},
            "pre_tokenizer": {
                "pretokenizers": [
                    {"type": "Split", "pattern": {"Regex": own}, "behavior": "Isolated", "invert": False},
                    {"type": "ByteLevel", "add_prefix_space": False, "use_regex": False},
                ]
            },
            "model": {"type": "BPE", **options},
        }:
            return own == pattern and not any(options.get(name) for name in ("ignore_merges", "end_of_word_suffix"))
    return False


def gguf_changes_tokens(saved: SavedModel) -> bool:
    """Whether the tokenizer of an export `for_gguf` begins a text in another way than the training did."""
    return _own_opening(saved) != _trained_opening(saved)


def _own_opening(saved: SavedModel) -> list[int]:
    beginning = saved.tokenizer.tokenizer.beginning
    return [] if beginning is None else [beginning]


def _trained_opening(saved: SavedModel) -> list[int]:
    return list(filter(saved.tokenizer.token_name, saved.tokenizer.opening))


def _settings(saved: SavedModel, settings: dict[str, Any]) -> dict[str, Any]:
    """Adjust the content of tokenizer_config.json to the trained model, in place, and return it."""
    tokenizer = saved.tokenizer
    if not saved.is_chat:  # programs take a template as a sign of a chat model
        del settings["chat_template"]
    # llama.cpp and the pipelines of transformers stop at this token, whatever config.json says.
    end = settings["added_tokens_decoder"].get(str(saved.model.separator_id), {})
    if end.get("special") and not saved.is_chat:
        settings["eos_token"] = end["content"]
    if "eos_token" not in settings and saved.end_ids and (name := tokenizer.token_name(saved.end_ids[0])):
        settings["eos_token"] = name
    if saved.model.is_new_architecture and (padding := padding_id(saved)) is not None:
        settings["pad_token"] = tokenizer.token_name(padding)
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
