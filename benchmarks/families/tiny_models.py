"""Tiny random models of 30 current architectures, made and saved by transformers.

Their windows are shorter than the texts, their multipliers are not 1, and those that are published with an encoder of
images have one, so that their tensors have the published names.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
import transformers

VOCABULARY = 264
_SIZES = {
    0: "pad_token_id hidden_size_per_layer_input",
    1: "bos_token_id n_group n_groups topk_group first_k_dense_replace",
    2: "eos_token_id num_key_value_heads num_experts_per_tok linear_num_key_heads indexer_n_heads",
    4: "num_attention_heads num_experts num_local_experts n_routed_experts linear_num_value_heads mamba_chunk_size "
    "chunk_size attention_chunk_size rotary_dim",
    6: "num_hidden_layers",
    8: "head_dim linear_key_head_dim linear_value_head_dim qk_rope_head_dim qk_nope_head_dim v_head_dim mamba_n_heads "
    "mamba_num_heads mamba_head_dim mamba_d_state ssm_state_size hc_lowrank indexer_head_dim indexer_budget",
    16: "moe_intermediate_size shared_expert_intermediate_size shared_intermediate_size kv_lora_rank q_lora_rank "
    "moe_shared_expert_intermediate_size",
    32: "hidden_size",
    48: "intermediate_size intermediate_size_mlp ffn_dim",
    64: "mamba_d_ssm",
    VOCABULARY: "vocab_size vocab_size_per_layer_input",
}
COMMON: dict[str, Any] = {name: size for size, names in _SIZES.items() for name in names.split()}
COMMON |= {"embedding_multiplier": 3.0, "logits_scaling": 2.0, "residual_multiplier": 0.5}
TOWER = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
TOWER |= {"depth": 1, "num_heads": 2}
_WINDOW: dict[str, Any] = {"sliding_window": 4}
_MIXED = _WINDOW | {"layer_types": ["sliding_attention", "full_attention"] * 3}
_GEMMA4 = _MIXED | {"global_head_dim": 16}
_SHARING = {"hidden_size_per_layer_input": 8, "num_kv_shared_layers": 2}
_ROTARY = {"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 1.0, "mrope_section": [2, 1, 1]}
_DEEPSEEK4 = {"num_key_value_heads": 1, "head_dim": 16, "o_groups": 2, "o_lora_rank": 8, "index_n_heads": 2}
FAMILIES: dict[str, tuple[str, dict[str, Any]]] = {
    "llama": ("Llama 2 and 3, SmolLM2", {}),
    "llama4_text": ("Llama 4", {}),
    "mistral": ("Mistral", _WINDOW),
    "mistral3": ("Ministral 3", {"model_type": "ministral3"}),
    "mixtral": ("Mixtral", {}),
    "qwen2": ("Qwen2.5", {}),
    "qwen3": ("Qwen3", {}),
    "qwen3_moe": ("Qwen3 with experts", {}),
    "qwen3_next": ("Qwen3-Next", {}),
    "qwen3_5": ("Qwen3.5", {"rope_parameters": _ROTARY}),
    "qwen3_5_moe": ("Qwen3.5 with experts", {"rope_parameters": _ROTARY}),
    "qwen4_text": ("Qwen4", {"rope_parameters": _ROTARY}),
    "gemma2": ("Gemma 2", _WINDOW),
    "gemma3": ("Gemma 3", _WINDOW),
    "gemma3n_text": ("Gemma 3n", _MIXED | _SHARING | {"laurel_rank": 4}),
    "gemma4": ("Gemma 4", _GEMMA4 | {"attention_k_eq_v": True, "final_logit_softcapping": 3.0}),
    "gemma4/moe": ("Gemma 4 with experts", _GEMMA4 | {"enable_moe_block": True, "top_k_experts": 2}),
    "gemma4/e2b": ("Gemma 4 E2B", _GEMMA4 | _SHARING),
    "gpt_oss": ("gpt-oss", _WINDOW),
    "phi3": ("Phi-3", {}),
    "olmo3": ("OLMo 3", _WINDOW),
    "smollm3": ("SmolLM3", {}),
    "granite": ("Granite", {}),
    "granitemoehybrid": ("Granite with Mamba", {"layer_types": ["mamba", "mamba", "attention"] * 2}),
    "glm4_moe": ("GLM-4 with experts", {}),
    "deepseek_v3": ("DeepSeek-V3", {"num_key_value_heads": 4}),
    "deepseek_v4": ("DeepSeek-V4", _WINDOW | _DEEPSEEK4),
    "nemotron_h": ("Nemotron-H", {"layers_block_type": ["mamba", "moe", "attention"] * 2}),
    "lfm2": ("LFM2", {"full_attn_idxs": [2, 4]}),
    "falcon_h1": ("Falcon-H1", {}),
}
"""The title and the own settings of each. A key is transformers' `model_type`, and after a slash a variant of it."""


def tiny_config(family: str, **changes: Any) -> Any:
    """Return the config of one of FAMILIES, or of any other type that transformers has."""
    kind = transformers.CONFIG_MAPPING[family.partition("/")[0]]
    has_tower = "vision_config" in kind.sub_configs
    text = type(kind().get_text_config()) if has_tower else kind
    values = COMMON | {text.attribute_map.get(name, name): value for name, value in COMMON.items()}
    values = {name: value for name, value in values.items() if name in text.__dataclass_fields__}
    values |= FAMILIES.get(family, ("", {}))[1] | changes
    return kind(text_config=values, vision_config=dict(TOWER)) if has_tower else kind(**values)


def auto_class(config: Any) -> Any:
    """Return the class with which users load such a model."""
    has_tower = "vision_config" in config.sub_configs
    return transformers.AutoModelForImageTextToText if has_tower else transformers.AutoModelForCausalLM


def save_tiny_model(family: str, folder: Path, **changes: Any) -> Path:
    """Write a model in which no tensor has its trivial initial value, and return its folder."""
    config = tiny_config(family, **changes)
    transformers.logging.disable_progress_bar()
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = auto_class(config).from_config(config)
        tables = {name for name, one in model.named_buffers() if len(one.unique()) > 1}  # such as a causal mask
        for one in (one for name, one in model.state_dict().items() if name not in tables):
            one.copy_(one + 0.1 * torch.randn_like(one) if one.is_floating_point() else torch.randint_like(one, 4))
    model.save_pretrained(folder)
    return folder
