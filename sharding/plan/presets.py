"""Defines the named model sizes, validates a model's config, and counts its parameters.

A model has the built-in decoder blocks, a user's custom block (`model.block`, described by `model.custom`), or layers
of transformers (described by `model.generic`). The counts cover all three. An *adapter* is a pair of LoRA matrices. The
file does not import torch, because MeshActors use it.

Legend: D hidden size, V vocabulary.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from sharding.architecture import Architecture, LayerCosts, TensorSpec
from sharding.block_layers import TARGETS
from sharding.config import ModelConfig, PresetName
from sharding.dtypes import DTYPES
from sharding.sublayers import parse_sublayers

_LLAMA_VOCAB: Final = 128_256
_SMALL_VOCAB: Final = 32_000
ALL_LINEAR: Final = "all-linear"
"""The value of model.lora_targets that means all matrices of a block."""


def _preset(
    hidden_size: int,
    num_layers: int,
    num_heads: int,
    num_kv_heads: int,
    intermediate_size: int,
    vocab_size: int = 0,
) -> dict[str, object]:
    return {
        "hidden_size": hidden_size,
        "num_layers": num_layers,
        "num_heads": num_heads,
        "num_kv_heads": num_kv_heads,
        "intermediate_size": intermediate_size,
        "vocab_size": vocab_size,
    }


PRESETS: Final[dict[PresetName, dict[str, object]]] = {
    "tiny-1.5m": _preset(128, 8, 4, 2, 352),
    "small-6m": _preset(256, 8, 8, 4, 704),
    "10m": _preset(320, 8, 5, 5, 864),
    "50m": _preset(512, 8, 8, 4, 1408, _SMALL_VOCAB),
    "125m": _preset(768, 12, 12, 12, 2048, _SMALL_VOCAB),
    "350m": _preset(1024, 24, 16, 8, 2816, _SMALL_VOCAB),
    "1b": _preset(2048, 16, 32, 8, 8192, _LLAMA_VOCAB) | {"rope_theta": 500_000.0},
    "3b": _preset(3072, 28, 24, 8, 8192, _LLAMA_VOCAB) | {"rope_theta": 500_000.0},
    "8b": _preset(4096, 32, 32, 8, 14336, _LLAMA_VOCAB) | {"rope_theta": 500_000.0},
}
"""Values of ModelConfig by preset name. vocab_size is that of the usual tokenizer for a model of this size; a run takes
that of its own. 1b, 3b and 8b have the shapes of Llama 3 (arXiv 2407.21783) with an untied head."""


def check_model(model: ModelConfig) -> None:
    """Raise ValueError, with a sentence that says what to change, when no model can be built from `model`."""
    if model.generic:
        _check_generic(model, model.generic)
        return
    for name in ("hidden_size", "num_layers", "num_heads", "num_kv_heads", "intermediate_size"):
        if getattr(model, name) < 1:
            raise ValueError(f"model.{name} is {getattr(model, name)}; set it to 1 or more.")
    if model.vocab_size < 1:
        raise ValueError(
            f"model.vocab_size is {model.vocab_size}; set it to the number of token ids, or resolve it from the "
            "tokenizer before the model is built."
        )
    if model.hidden_size % model.num_heads and not model.head_dim:
        raise ValueError(
            f"model.num_heads = {model.num_heads} does not divide model.hidden_size = {model.hidden_size}: "
            "choose a divisor of the hidden size."
        )
    if model.num_heads % model.num_kv_heads:
        raise ValueError(
            f"model.num_kv_heads = {model.num_kv_heads} does not divide model.num_heads = {model.num_heads}: "
            "choose a divisor of the number of heads."
        )
    if model.head_dim % 2:
        raise ValueError(f"model.head_dim = {model.head_dim} is odd, and rotary positions need pairs: make it even.")
    if model.head_size % 2:
        raise ValueError(
            f"model.hidden_size / model.num_heads = {model.hidden_size // model.num_heads} is odd, and rotary "
            "positions need pairs: choose fewer or more heads so that it is even."
        )
    if model.dtype not in DTYPES:
        raise ValueError(f"model.dtype = {model.dtype!r} is unknown; use one of {', '.join(DTYPES)}.")
    if model.norm_eps <= 0 or model.rope_theta <= 0:
        raise ValueError("model.norm_eps and model.rope_theta must be above 0; set them to their defaults.")
    if model.rope_scaling == "yarn" and model.rope_theta == 1:
        raise ValueError("model.rope_scaling = yarn needs a model.rope_theta above 1, such as 10000.")
    if model.rope_low_freq_factor >= model.rope_high_freq_factor:
        raise ValueError(
            f"model.rope_low_freq_factor = {model.rope_low_freq_factor} must be below model.rope_high_freq_factor = "
            f"{model.rope_high_freq_factor}."
        )
    if model.custom and len(model.custom.layers) != model.num_layers:
        raise ValueError("model.block_layers does not describe this model. Leave it out.")
    if not model.block and (model.block_options or model.block_hash or model.block_sizes or model.block_layers):
        raise ValueError("model.block_options, and what was measured of a block, need model.block.")
    if model.lora_rank:
        known = [*block_matrices(model), ALL_LINEAR]
        if not model.lora_targets or not _targets(model) <= set(known):
            raise _wrong_targets(model, known)


def _check_generic(model: ModelConfig, architecture: Architecture) -> None:
    costs = len(architecture.kinds) * len(LayerCosts._fields)
    if len(architecture.layers) != model.num_layers or len(model.layer_costs) not in (0, costs):
        raise ValueError("model.architecture does not describe this model. Leave it out.")
    if model.sublayers and len(parse_sublayers(str(model.sublayers))) != len(architecture.kinds):
        raise ValueError("model.sublayers does not describe this model. Leave it out.")
    if model.added_tokens and architecture.last[-1].alias == "head.bias":
        raise ValueError("The head of this model has a bias, so no tokens can be added to it: use its own tokenizer.")
    if model.block:
        raise ValueError(f"model.block = {model.block} cannot replace the layers of transformers. Leave it out.")
    if model.lora_rank and not (
        model.lora_targets and all(architecture.targets([target]) for target in model.lora_targets)
    ):
        known = [*dict.fromkeys(target.rpartition(".")[2] for target in architecture.targets()), ALL_LINEAR]
        raise _wrong_targets(model, known)


def embedding_parameters(model: ModelConfig) -> int:
    """Return the number of parameters of the token embedding, V x D, with whatever else comes before the layers."""
    if model.generic:
        return sum(tensor.size for tensor in model.generic.first) + _added_rows(model, model.generic.tables[0])
    return model.vocab_size * model.hidden_size


def block_matrices(model: ModelConfig) -> dict[str, tuple[int, int]]:
    """Return outputs and inputs of the linear layers of a block, by the names that peft has for them."""
    width = model.hidden_size
    columns = model.intermediate_size
    queries = model.num_heads * model.head_size
    keys = model.num_kv_heads * model.head_size
    return {
        "q_proj": (queries, width),
        "k_proj": (keys, width),
        "v_proj": (keys, width),
        "o_proj": (width, queries),
        "gate_proj": (columns, width),
        "up_proj": (columns, width),
        "down_proj": (width, columns),
    }


def _targets(model: ModelConfig) -> set[str]:
    """Return `model.lora_targets` by peft's names. A custom block's exported adapter has those of `tessera.nn`."""
    return {TARGETS.get(name, name) if model.block else name for name in model.lora_targets}


def adapted_matrices(model: ModelConfig) -> list[str]:
    """Return the names of the matrices that have an adapter."""
    wanted = _targets(model) if model.lora_rank else set()
    if model.generic:
        return model.generic.targets(wanted)
    return [name for name in block_matrices(model) if wanted & {name, ALL_LINEAR}]


def adapter_parameters(model: ModelConfig) -> int:
    """Return the number of parameters of the adapters of one decoder block."""
    if not model.lora_rank:
        return 0
    shapes = block_matrices(model)
    return model.lora_rank * sum(sum(shapes[name]) for name in adapted_matrices(model))


def matrix_parameters(model: ModelConfig) -> int:
    """Return the number of parameters of the matrices of one decoder block, without adapters."""
    return sum(outputs * inputs for outputs, inputs in block_matrices(model).values())


def block_parameters(model: ModelConfig) -> int:
    """Return the number of parameters of one decoder block: matrices, adapters, norms and biases. Of custom blocks that
    differ, it is their mean."""
    if model.custom:
        return sum(layer_parameters(model)) // model.num_layers
    if model.block_sizes:
        return sum(model.block_sizes)
    # Qwen2 has biases for queries, keys and values. Qwen3 has norms for queries and keys.
    vectors = {"qwen2": model.num_heads + 2 * model.num_kv_heads, "qwen3": 2}.get(model.family, 0) * model.head_size
    return matrix_parameters(model) + adapter_parameters(model) + 2 * model.hidden_size + vectors


def layer_adapters(model: ModelConfig) -> list[int]:
    """Return the number of parameters of the adapters of each layer."""
    if custom := model.custom:
        shapes = [kind.adapters(model.lora_rank, adapted_matrices(model)).values() for kind in custom.kinds]
        return [sum(map(math.prod, shapes[kind])) for kind in custom.layers]
    if not model.generic:
        return [adapter_parameters(model)] * model.num_layers
    adapted = (
        [matrix for matrix in kind.matrices if matrix.is_target(model.lora_targets)] for kind in model.generic.kinds
    )
    sizes = [model.lora_rank * sum(sum(matrix.shape) for matrix in matrices) for matrices in adapted]
    return [sizes[kind] for kind in model.generic.layers]


def layer_parameters(model: ModelConfig) -> list[int]:
    """Return the number of parameters of each layer, with its adapters. The layers of one model may differ."""
    if not (described := model.generic or model.custom):
        return [block_parameters(model)] * model.num_layers
    return [described.kind(layer).size + adapters for layer, adapters in enumerate(layer_adapters(model))]


def largest_matrix(model: ModelConfig) -> int:
    """Return the number of values of the largest parameter of any layer."""
    if model.generic:
        return max(math.prod(tensor.shape) for kind in model.generic.kinds for tensor in kind.tensors)
    return max(model.block_sizes, default=model.hidden_size * model.intermediate_size)


def table_width(model: ModelConfig) -> int:
    """Return the size of a token's vector in the embedding and in the head."""
    return model.generic.tables[0].shape[1] if model.generic else model.hidden_size


def _added_rows(model: ModelConfig, table: TensorSpec) -> int:
    return (model.vocab_size - table.shape[0]) * table.shape[1]


def head_parameters(model: ModelConfig) -> int:
    """Return the number of parameters of the final norm and the untied head, D + V x D."""
    if model.generic:
        return sum(tensor.size for tensor in model.generic.last) + _added_rows(model, model.generic.tables[1])
    return model.hidden_size + model.vocab_size * model.hidden_size


def parameter_count(model: ModelConfig) -> int:
    """Return the number of parameters of the whole model. Raises ValueError like `check_model`."""
    check_model(model)
    return embedding_parameters(model) + sum(layer_parameters(model)) + head_parameters(model)


def _wrong_targets(model: ModelConfig, known: Iterable[str]) -> ValueError:
    if model.adapter:  # `model.lora_targets` then comes from the adapter
        return ValueError(
            f"The adapter {model.adapter} adapts {', '.join(model.lora_targets)}, but only these can have LoRA here: "
            f"{', '.join(known)}. Merge it into its model with peft, and name the result."
        )
    return ValueError(f"model.lora_targets = {model.lora_targets} must name some of {', '.join(known)}.")
