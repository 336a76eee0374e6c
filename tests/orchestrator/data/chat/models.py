"""Folders of tiny models' tokenizers, and templates with the traits of real ones."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import tokenizers
from tokenizers import decoders, models, normalizers, pre_tokenizers, processors, trainers

from orchestrator.data.errors import DataError
from orchestrator.data.tokens.model_tokenizer import read_tokenizer

SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"
SPECIAL = ["<unk>", "<s>", "</s>", "<turn>", "<over>"]
WORDS = ["What is the capital of France? It is Paris.\n\n user assistant system [Q] [A] and Rome, 12 times"] * 4
TURNS = (
    "{% if messages[0].role != 'system' %}<turn>system\nBe brief.<over>\n{% endif %}"
    "{% for m in messages %}<turn>{{ m.role }}\n{{ m.content }}<over>\n{% endfor %}"
    "{% if add_generation_prompt %}<turn>assistant\n{% endif %}"
)
"""Like SmolLM2 and Qwen2.5: a system turn of its own, and a line end after the end of a turn."""


def model_folder(folder: Path, template: object = TURNS, *, spaces: bool = False, **settings: object) -> str:
    """Write a byte-level tokenizer; with `spaces`, one like Llama 2's, which begins each text with <s>."""
    library = tokenizers.Tokenizer(models.BPE(byte_fallback=spaces))
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    if spaces:
        library.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
        library.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="never")
        library.decoder = decoders.Replace("▁", " ")
        library.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
        alphabet = [chr(code) for code in (10, *range(33, 127))]
    else:
        library.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
        library.decoder = decoders.ByteLevel()
        library.post_processor = processors.ByteLevel(trim_offsets=True)
    trainer = trainers.BpeTrainer(
        vocab_size=320, special_tokens=SPECIAL, initial_alphabet=alphabet, show_progress=False
    )
    library.train_from_iterator(WORDS, trainer)
    if spaces:
        library.pre_tokenizer = None
    folder.mkdir(parents=True, exist_ok=True)
    library.save(str(folder / "tokenizer.json"))
    config = {
        "tokenizer_class": "LlamaTokenizer" if spaces else "PreTrainedTokenizerFast",
        "bos_token": "<s>",
        "eos_token": "</s>",
        "chat_template": template,
    }
    (folder / "tokenizer_config.json").write_text(json.dumps(config | settings))
    return str(folder)


def smollm() -> str:
    """Return the name of a real model, or skip the test."""
    try:
        read_tokenizer(SMOLLM)
    except DataError as error:
        pytest.skip(f"the Hub does not answer: {error}")
    return SMOLLM


def reference(source: str):
    """Return the tokenizer of transformers. For SmolLM2, its class would drop the file's rule that splits digits."""
    from transformers import AutoTokenizer, PreTrainedTokenizerFast

    return (PreTrainedTokenizerFast if "SmolLM2" in source else AutoTokenizer).from_pretrained(source)
