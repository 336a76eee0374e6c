"""Gives the dense Llama and Qwen3 of torchtitan the names and the layout that transformers has.

`tessera import` needs three conversions: renaming, splitting fused matrices, and for Llama reordering the rows of the
query and key matrices, because the two libraries pair different channels in their rotary embeddings.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

from torch import Tensor

from orchestrator.artifacts.torch_import.saved_tensors import CheckpointError, SavedTensor

EMBEDDING = "tok_embeddings.weight"
ENDS = {
    EMBEDDING: "model.embed_tokens.weight",
    "norm.weight": "model.norm.weight",
    "output.weight": "lm_head.weight",
}
IN_LAYER = {
    "attention_norm": "input_layernorm",
    "attention.wq": "self_attn.q_proj",
    "attention.wk": "self_attn.k_proj",
    "attention.wv": "self_attn.v_proj",
    "attention.wo": "self_attn.o_proj",
    "attention.q_norm": "self_attn.q_norm",
    "attention.k_norm": "self_attn.k_norm",
    "ffn_norm": "post_attention_layernorm",
    "feed_forward.w1": "mlp.gate_proj",
    "feed_forward.w3": "mlp.up_proj",
    "feed_forward.w2": "mlp.down_proj",
}
ROTATES_NEIGHBOURS = {"llama": True, "qwen3": False}
"""`model_type` -> whether torchtitan rotates a head's neighbouring values together. transformers pairs its halves."""
_LAYER = re.compile(r"layers\.(\d+)\.(.+)\.weight")


def from_torchtitan(tensors: Mapping[str, SavedTensor], config: Any) -> dict[str, SavedTensor]:
    """Return the tensors for transformers' config of the model. Unknown names stay. Raises CheckpointError."""
    if config.model_type not in ROTATES_NEIGHBOURS:
        raise CheckpointError(
            f"Of torchtitan's models, only Llama and the dense Qwen3 are read, but not {config.model_type}: "
            "use its own conversion for Hugging Face."
        )
    converted = {}
    for name, tensor in tensors.items():
        layer = _LAYER.fullmatch(name.replace(".qkv_linear.", "."))
        if layer is None:
            converted[ENDS.get(name, name)] = tensor
            continue
        for module, part in _unfused(layer[2], tensor, config):
            if module in ("attention.wq", "attention.wk") and ROTATES_NEIGHBOURS[config.model_type]:
                part = _changed(part, part.shape, partial(_in_halves, head_dim=config.head_dim))
            converted[f"model.layers.{layer[1]}.{IN_LAYER.get(module, module)}.weight"] = part
    return converted


def _unfused(module: str, tensor: SavedTensor, config: Any) -> Iterator[tuple[str, SavedTensor]]:
    """Yield the matrices of a module. Newer releases keep several in one tensor."""
    width = config.hidden_size
    queries = config.num_attention_heads // config.num_key_value_heads
    groups = (config.num_key_value_heads, queries + 2, config.head_dim, width)
    if module == "attention.wqkv" and tensor.shape == (math.prod(groups[:3]), width):
        # Each head of keys comes with its queries and its values.
        for name, first, count in (("wq", 0, queries), ("wk", queries, 1), ("wv", queries + 1, 1)):
            shape = (config.num_key_value_heads * count * config.head_dim, width)
            yield f"attention.{name}", _changed(tensor, shape, partial(_heads, groups=groups, first=first, count=count))
    elif module == "feed_forward.w13" and tensor.shape == (2, config.intermediate_size, width):
        for index, name in enumerate(("w1", "w3")):
            yield f"feed_forward.{name}", _changed(tensor, tensor.shape[1:], partial(Tensor.select, dim=0, index=index))
    else:
        yield module, tensor


def _changed(tensor: SavedTensor, shape: tuple[int, ...], change: Callable[[Tensor], Tensor]) -> SavedTensor:
    """Return a tensor that applies `change` and takes `shape` when it is read."""
    return SavedTensor(shape, tensor.dtype, lambda: change(tensor.read()).reshape(shape))


def _heads(fused: Tensor, groups: tuple[int, ...], first: int, count: int) -> Tensor:
    return fused.reshape(groups).narrow(1, first, count)


def _in_halves(matrix: Tensor, head_dim: int) -> Tensor:
    """Put the even rows of each head before its odd ones."""
    return matrix.reshape(-1, head_dim // 2, 2, matrix.shape[1]).transpose(1, 2)
