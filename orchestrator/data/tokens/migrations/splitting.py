"""How earlier releases have split text with a model's tokenizer. A run that began so keeps its tokens."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any


def as_its_class_splits(definition: str, config: dict[str, Any], model_type: Callable[[], object]) -> str:
    """Return a tokenizer.json that splits text as transformers 5 does, where that overrides the model's file.

    Llama 2's file puts a space after every special token, and `LlamaTokenizer` does not unless `legacy` is set.
    SmolLM2's splits at digits first, and `GPT2Tokenizer` does not, which changes the spaces before a number. The model
    knows its own file better, so only earlier releases have used that result.
    """
    kind = str(config.get("tokenizer_class")).removesuffix("Fast")
    try:
        parsed = json.loads(definition) if kind in ("LlamaTokenizer", "GPT2Tokenizer") else {}
        part, steps = ("normalizer", "normalizers") if kind == "LlamaTokenizer" else ("pre_tokenizer", "pretokenizers")
        types = [step["type"] for step in parsed[part][steps]]
    except ValueError, KeyError, TypeError:
        return definition
    if types == ["Digits", "ByteLevel"]:
        parsed[part] = parsed[part][steps][1]
    elif types == ["Prepend", "Replace"] and model_type() != "mistral":
        scheme = "always" if config.get("legacy") else "first"
        if config.get("add_prefix_space") is False:
            scheme = "never"
        spaces = {"type": "Metaspace", "replacement": "\u2581", "prepend_scheme": scheme, "split": False}
        parsed |= {"normalizer": None, "pre_tokenizer": spaces}
    else:
        return definition
    return json.dumps(parsed, ensure_ascii=False)
