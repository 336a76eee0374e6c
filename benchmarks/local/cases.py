"""The models and splits that `equality.py` compares with a plain loop. Does not import torch."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

STEPS = 20
MICROBATCHES = 2
SEPARATOR = 2
"""The token that begins a document."""
LR = 1e-3
EPS = 1e-4
"""With less, AdamW would turn the rounding errors of tiny gradients into whole updates."""
BETAS = (0.9, 0.95)
WEIGHT_DECAY = 0.1
MAX_GRAD_NORM = 1.0
BALANCE = 0.01
"""The weight of a mixture's auxiliary loss, or the rate of its routers' biases."""

MODELS: dict[str, dict[str, Any]] = {
    "llama": {},
    "gemma3_text": {"sliding_window": 4, "layer_types": ["sliding_attention", "full_attention"]},
    "qwen3_moe": {"num_experts": 7, "num_local_experts": 7},
    "deepseek_v3": {"num_key_value_heads": 4, "n_routed_experts": 7, "num_local_experts": 7, "num_hidden_layers": 3},
}
"""What each family changes of `benchmarks.families.tiny_models`. Other families keep those sizes."""


@dataclass(frozen=True)
class Training:
    """A model and its data. The plain loop needs nothing else."""

    family: str
    """transformers' `model_type`."""
    rows: int = 2
    """The sequences of a microbatch."""
    tokens: int = 12
    mask_documents: bool = False
    lora_rank: int = 0
    changes: tuple[tuple[str, Any], ...] = ()
    """Further values of transformers' config."""


@dataclass(frozen=True)
class Case:
    """A training, and how Tessera splits it."""

    training: Training
    settings: str
    """Settings of the run config, with spaces between them."""
    is_control: bool = False
    """Whether the settings describe another training, so that the comparison has to fail."""


LLAMA = Training("llama")
GEMMA = Training("gemma3_text")
QWEN = Training("qwen3_moe")
DEEPSEEK = Training("deepseek_v3")
TENSOR = "local.tensor_parallel=2"
EXPERT = "local.expert_parallel=2"
CONTEXT = "local.context_parallel=2"
DATA = "local.data_parallel=2"
BUILT_IN = "model.implementation=auto"
RECOMPUTED = "local.activation_checkpointing=true"


def packed(training: Training, **changes: Any) -> Training:
    """Return a training with document masks, in rows of an odd length."""
    return replace(training, tokens=13, mask_documents=True, **changes)


ONE_KEY_HEAD = (("num_key_value_heads", 1),)
UNEVEN = (*ONE_KEY_HEAD, ("num_attention_heads", 3), ("hidden_size", 24), ("attention_bias", True), ("mlp_bias", True))
CASES = {
    "data/qwen3_moe": Case(packed(QWEN, rows=3), DATA),
    "data/deepseek_v3": Case(DEEPSEEK, DATA),
    "data/gemma3_lora": Case(packed(GEMMA, lora_rank=4), DATA),
    "control/no_masks": Case(packed(LLAMA), f"{TENSOR} {BUILT_IN} model.mask_documents=false", is_control=True),
    "control/balance": Case(packed(QWEN, rows=3), f"{DATA} model.expert_balance={1.1 * BALANCE}", is_control=True),
    "tensor/llama_built_in": Case(packed(LLAMA), f"{TENSOR} {BUILT_IN}"),
    "tensor/gemma3": Case(GEMMA, TENSOR),
    "tensor/qwen3_moe": Case(QWEN, TENSOR),
    "tensor/deepseek_v3": Case(DEEPSEEK, TENSOR),
    "expert/qwen3_moe": Case(packed(QWEN, rows=3), EXPERT),
    "expert/deepseek_v3": Case(DEEPSEEK, EXPERT),
    "context/llama_built_in": Case(packed(LLAMA), f"{CONTEXT} {BUILT_IN}"),
    "context/llama": Case(packed(LLAMA), CONTEXT),
    "context/gemma3": Case(packed(GEMMA), CONTEXT),
    "four/tensor_expert": Case(DEEPSEEK, f"{TENSOR} {EXPERT}"),
    "four/tensor_context": Case(packed(GEMMA), f"{TENSOR} {CONTEXT}"),
    "four/expert_context": Case(packed(QWEN, rows=3), f"{EXPERT} {CONTEXT}"),
    "four/data_tensor": Case(QWEN, f"{DATA} {TENSOR}"),
    "four/data_expert": Case(replace(QWEN, rows=5), f"{DATA} {EXPERT}"),
    "four/data_context": Case(packed(LLAMA), f"{DATA} {CONTEXT} {BUILT_IN}"),
    "more/tensor_lora": Case(packed(GEMMA, lora_rank=4), f"{TENSOR} {RECOMPUTED}"),
    "more/tensor_zero3": Case(packed(GEMMA), f"{DATA} {TENSOR} local.zero_stage=3"),
    "more/tensor_uneven": Case(
        replace(LLAMA, changes=UNEVEN), f"{TENSOR} local.tensor_shares=[2,1] local.zero_stage=0"
    ),
    "more/tensor_biases_zero3": Case(replace(LLAMA, changes=UNEVEN), f"{DATA} {TENSOR} local.zero_stage=3"),
    "more/tensor_by_matrix": Case(Training("olmo2"), f"{DATA} {TENSOR} local.zero_stage=2"),
    "more/expert_recomputed": Case(QWEN, f"{EXPERT} {RECOMPUTED}"),
    "more/expert_zero3": Case(replace(QWEN, rows=5), f"{DATA} {EXPERT} local.zero_stage=3"),
    "more/context_one_key_head": Case(packed(GEMMA, changes=ONE_KEY_HEAD), f"{CONTEXT} {RECOMPUTED}"),
    "more/context_zero3": Case(packed(LLAMA), f"{CONTEXT} {BUILT_IN} local.zero_stage=3"),
    "more/context_deepseek_v3": Case(DEEPSEEK, CONTEXT),
}
