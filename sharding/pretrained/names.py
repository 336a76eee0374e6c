"""The names that transformers and peft have for our parameters. They are the same in all families."""

from __future__ import annotations

EMBEDDING = "model.embed_tokens.weight"
HEAD = "lm_head.weight"
ENDS = {"embedding": "model.embed_tokens", "norm": "model.norm", "head": "lm_head"}
IN_BLOCK = {
    "attention_norm": "input_layernorm",
    "attention.q": "self_attn.q_proj",
    "attention.k": "self_attn.k_proj",
    "attention.v": "self_attn.v_proj",
    "attention.out": "self_attn.o_proj",
    "attention.q_norm": "self_attn.q_norm",
    "attention.k_norm": "self_attn.k_norm",
    "ffn_norm": "post_attention_layernorm",
    "ffn.gate": "mlp.gate_proj",
    "ffn.up": "mlp.up_proj",
    "ffn.down": "mlp.down_proj",
}
ADAPTERS = ("lora_A", "lora_B")
TOKEN_ROWS = ("embedding.token_rows", "head.token_rows")
"""The changes of the rows of `model.trained_tokens`."""


def is_adapter(name: str) -> bool:
    """Whether a parameter is one that LoRA adds: one of the two matrices of a layer, or the rows of some tokens."""
    return name in TOKEN_ROWS or name.rpartition(".")[0].rpartition(".")[2] in ADAPTERS


def hub_name(name: str) -> str:
    """Return the name in a model's files, or for an adapter's matrix that in an adapter's file.

    `layers.5.attention.q.weight` is `model.layers.5.self_attn.q_proj.weight`.
    """
    module, _, kind = name.rpartition(".")
    if is_adapter(name):
        layer, _, matrix = module.rpartition(".")
        return f"base_model.model.{hub_name(f'{layer}.{kind}').removesuffix(kind)}{matrix}.{kind}"
    if module in ENDS:
        return f"{ENDS[module]}.{kind}"
    _, number, part = module.split(".", 2)
    return f"model.layers.{number}.{IN_BLOCK[part]}.{kind}"
