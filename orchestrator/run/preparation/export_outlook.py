"""Says before a new model's first step which programs will load its export, since that cannot be changed later.

The rules are those of transformers, which need not be installed. A property test compares them with the library.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

from orchestrator.artifacts.saved.saved_tokenizer import sentencepiece_of
from orchestrator.config.run_config import RunConfig
from orchestrator.data.stored.given_ids import has_only_numbers
from orchestrator.data.tokens.tokenizer import Tokenizer
from sharding.codecs.narrow_boundaries import model_boundaries
from sharding.pretrained.config_file import exported_family
from sharding.pretrained.families import CLASSES


def export_lines(config: RunConfig, tokenizer: Tokenizer) -> Iterator[str]:
    """Yield the sentences for a new model whose vocabulary is known."""
    model = config.model
    if model.block:
        yield "Warning: a model with model.block cannot be exported. Only Tessera will run it."
    elif model.codec_ends:
        yield "Warning: a model whose codec has a sender or a receiver cannot be exported. Only Tessera will run it."
    elif not model_boundaries(model, config.codec, config.layout):  # those have a note of their own
        yield f"Its export will be a {CLASSES[exported_family(model)]} for transformers. {_for_gguf(config, tokenizer)}"
        if model.family == "qwen2":
            yield (
                "Warning: for model.family=qwen2, AutoTokenizer splits texts as Qwen does. "
                "Load any other tokenizer with PreTrainedTokenizerFast."
            )
    if has_only_numbers(tokenizer):
        yield (
            "Warning: the token ids came without a tokenizer, so the model and its export will read and write only "
            "numbers. Set data.tokenizer to the one that has made them."
        )


def _for_gguf(config: RunConfig, tokenizer: Tokenizer) -> str:
    model = config.model
    if sentencepiece_of(config.data, tokenizer):
        sentence = "llama.cpp will load it, too."
    elif "ByteLevel" in str(json.loads(tokenizer.dump() or "{}").get("decoder")) and config.data.tokenizer != "bpe":
        how = ", from `tessera export --for-gguf`," if model.mask_documents else ""
        sentence = f"llama.cpp will load it{how} if the tokenizer is that of a model that it knows."
    else:
        return "llama.cpp would need a published tokenizer, or one with a tokenizer.model."
    if model.mask_documents and tokenizer.beginning not in (None, model.separator_id):
        return f"{sentence} It puts only BOS before a prompt, without the separator."
    return sentence
