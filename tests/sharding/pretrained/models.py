"""Tiny random models of each family, made by transformers, and their training by transformers, peft and torch."""

from __future__ import annotations

import dataclasses
from functools import cache

import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model

from sharding.config import ModelConfig
from sharding.model.initial_values import initial_value
from sharding.model.stage import whole_model
from sharding.plan.lr_schedule import learning_rate
from sharding.pretrained.families import model_settings
from sharding.pretrained.files import WeightFiles
from sharding.pretrained.hub import PretrainedError, model_file
from sharding.pretrained.names import hub_name, is_adapter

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


def their_model(source):
    """Return a saved model as transformers loads it, in fp32."""
    transformers.logging.disable_progress_bar()
    return transformers.AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)


def trainable(model: ModelConfig, seed: int):
    """Return transformers' model as Tessera trains it: untied, or with peft's adapters, which begin as ours."""
    theirs = their_model(model.pretrained)
    if not model.lora_rank:
        theirs.lm_head.weight = torch.nn.Parameter(theirs.lm_head.weight.detach().clone())
        return theirs
    targets = "all-linear" if model.lora_targets == ["all-linear"] else model.lora_targets
    theirs = get_peft_model(theirs, LoraConfig(r=model.lora_rank, lora_alpha=model.lora_alpha, target_modules=targets))
    adapters = {name.replace(".default", ""): one for name, one in theirs.named_parameters() if one.requires_grad}
    for name, one in whole_model(dataclasses.replace(model, pretrained=""), seed, "meta").named_parameters():
        if is_adapter(name):
            adapters.pop(hub_name(name)).data.copy_(initial_value(model, seed, name, one.shape))
    assert not adapters
    return theirs


def their_losses(theirs, optimizer, batches):
    """Train with torch's AdamW; return the loss of each batch of (ids, labels). A label of -100 does not count."""
    trained = [one for one in theirs.parameters() if one.requires_grad]
    groups = [
        {"params": [one for one in trained if one.ndim > 1], "weight_decay": optimizer.weight_decay},
        {"params": [one for one in trained if one.ndim == 1], "weight_decay": 0.0},
    ]
    updates = torch.optim.AdamW(groups, betas=(optimizer.beta1, optimizer.beta2), eps=optimizer.eps)
    losses = []
    for step, (ids, labels) in enumerate(batches):
        loss = theirs(input_ids=ids, labels=labels).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(trained, optimizer.max_grad_norm or torch.inf)
        for group in updates.param_groups:
            group["lr"] = learning_rate(optimizer, step, len(batches))
        updates.step()
        updates.zero_grad()
        losses.append(loss.item())
    return losses


@cache
def _is_on_the_hub(name):
    try:
        return model_file(name, "", "model.safetensors", required=True) is not None
    except PretrainedError:
        return False


def real_model(name="HuggingFaceTB/SmolLM2-135M"):
    """Return the name of a real model; skip the test if it is neither in the cache nor on the Hub."""
    if not _is_on_the_hub(name):
        pytest.skip(f"the Hub does not give {name}")
    return name
