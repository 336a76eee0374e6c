"""Tiny random models of each family, made by transformers, and their training by transformers, peft and torch."""

from __future__ import annotations

import torch
import transformers

from benchmarks.finetune.peer import their_model as their_model
from benchmarks.finetune.peer import train
from benchmarks.finetune.peer import trainable as trainable
from sharding.config import ModelConfig
from sharding.pretrained.families import model_settings
from sharding.pretrained.files import WeightFiles
from tests.hub import real_model as real_model

SIZES = {
    "vocab_size": 320,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 256,
}
LLAMA_3 = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
SHORT = {"original_max_position_embeddings": 64, "rope_theta": 500.0}
FAMILIES = {
    "llama 2": ("llama", {"num_key_value_heads": 4, "rope_parameters": {"rope_type": "linear", "factor": 2.0}}),
    "llama 3": ("llama", {"head_dim": 16, "rope_parameters": LLAMA_3 | SHORT}),
    "smollm2": ("llama", {"tie_word_embeddings": True, "pad_token_id": 2}),
    "mistral": ("mistral", {"head_dim": 12, "sliding_window": 128}),
    "qwen2.5": ("qwen2", {"rope_parameters": {"rope_type": "yarn", "factor": 4.0} | SHORT}),
    "qwen3": ("qwen3", {"head_dim": 16, "tie_word_embeddings": True, "num_key_value_heads": 1}),
}


def save_model(folder, family, dtype=torch.float32, shard_size="1GB", **sizes):
    """Write a model with random norms and biases, too; return its folder as text."""
    kind, settings = FAMILIES[family]
    config = transformers.AutoConfig.for_model(kind, **SIZES | settings | sizes)
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(config)
    with torch.no_grad():
        for name, value in model.named_parameters():
            value.normal_(1.0 if "norm" in name else 0.0, 0.15)
    transformers.logging.disable_progress_bar()
    model.to(dtype).save_pretrained(folder, max_shard_size=shard_size)
    return str(folder)


def model_config(source, **settings):
    """Return our settings for a saved model, as a launcher pins them."""
    pin = WeightFiles.of(source, "").pin()
    return ModelConfig(pretrained=source, pretrained_hash=pin, **model_settings(source, "") | settings)


def their_losses(theirs, optimizer, batches):
    """Train with torch's AdamW; return the loss of each batch of (ids, labels). A label of -100 does not count."""
    return list(train(theirs, optimizer, [[(ids[:, :-1], labels[:, 1:])] for ids, labels in batches]))
