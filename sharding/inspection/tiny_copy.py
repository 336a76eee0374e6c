"""Makes a narrow model with random weights that has all the layers of a real one, and all its other settings.

The real model is too large to try out, so the other checks of this folder run on this *tiny copy*. Its widths and
numbers of heads are divided by a common divisor, and other sizes are capped at `LIMITS`.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from sharding.generic.library import BrokenConfigError, compute_buffers, empty_model, layers_path, read_config
from sharding.generic.shell import zeros_without_memory
from sharding.pretrained.transformers_version import UnfitModelError

VOCABULARY = 128
POSITIONS = 32
LENGTHS = ("max_position_embeddings", "max_seq_len", "max_target_positions")
"""The names of the length of a text. A copy without rotary positions, which may have a table, gets POSITIONS."""
MAX_PARAMETERS = 100_000_000
LIMITS = {
    r".*vocab_size.*": VOCABULARY,
    r".*intermediate_size.*|.*ffn_(hidden_size|dim)|n_inner|d_ff|dff|.*_ff_dim|.*_lora_rank|.*lowrank": 32,
    r"(moe_)?(num|n)_(local_|routed_)?experts": 4,
    r"num_experts_per_tok(en)?|experts_per_token|top_k_experts|moe_top_?k|moe_k|n_group|num_expert_group": 2,
    r"topk_group": 1,
    r"sliding_window(_size)?|window_size|.*chunk_size|floor_scale": 4,  # so that a short text is longer
}
"""The largest values of the settings whose names have these patterns."""
WIDTHS = r"hidden_size|n_embd|d_model|embed_dim|word_embed_proj_dim|mamba_d_ssm|lru_width"
HEADS = r".*(num|n)_.*heads?(_per_layer)?|(.*_)?(attention_heads|[no]_groups)"
"""Widths and numbers of heads are divided by the same number, so the size of a head stays, and all that rests on it."""


@dataclass(frozen=True)
class TinyCopy:
    """The model, as transformers computes it."""

    config: dict[str, Any]
    model: Any
    returns: int
    """See `Architecture.returns`."""


def tiny_copy(config: Mapping[str, Any], seed: int) -> TinyCopy:
    """Return the smallest copy that transformers can compute. Raises UnfitModelError."""
    problems = []
    for candidate in _candidates(config):
        try:
            return _built(candidate, seed)
        except UnfitModelError, ImportError:
            raise
        except Exception as error:  # each architecture has its own way to say that two sizes do not fit
            problems.append(error)
    raise BrokenConfigError(f"no small copy of it could be made to check it ({first_line(problems[0])})")


def with_twice_the_heads(value: Any, name: str = "") -> Any:
    """Return the config of a tiny copy that is twice as wide, so that it has several key/value heads."""
    if isinstance(value, Mapping):
        return {key: with_twice_the_heads(inner, key) for key, inner in value.items()}
    if isinstance(value, list):
        return [with_twice_the_heads(inner, name) for inner in value]
    return 2 * value if type(value) is int and re.fullmatch(f"{WIDTHS}|{HEADS}", name) else value


def first_line(error: Exception) -> str:
    """Return the beginning of an error of the library, as a part of a sentence."""
    return f"{type(error).__name__}: {' '.join(str(error).split())[:160].rstrip('.')}"


def table_length(config: Any) -> int:
    """Return the length that transformers' config states, unless its model computes rotary positions; else 0."""
    text = config.get_text_config()
    return 0 if getattr(text, "rope_parameters", None) else stated_length(text)


def stated_length(text: Any) -> int:
    """Return the length of a text that transformers' config of a text model states, or 0."""
    return max(0, next(filter(None, (getattr(text, name, None) for name in LENGTHS)), 0))


def _candidates(content: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield shrunken configs, by falling divisor from half the heads on, and last of all the config at full size."""
    config = read_config(content)
    text = config.get_text_config()
    whole = json.loads(config.to_json_string(use_diff=False))
    section = next((name for name in config.sub_configs if getattr(config, name, None) is text), None)
    if table_length(config):
        own = whole[section] if section else whole
        own.update({text.attribute_map.get(name, name): POSITIONS for name in LENGTHS if getattr(text, name, None)})
    heads = getattr(text, "num_attention_heads", None) or getattr(text, "num_heads", None) or 32
    common = math.gcd(text.hidden_size, heads)
    for divisor in (number for number in (*range(heads // 2, 0, -1), heads) if common % number == 0):
        yield whole | {section: _shrunk("", whole[section], divisor)} if section else _shrunk("", whole, divisor)
    yield whole


def _shrunk(name: str, value: Any, divisor: int) -> Any:
    """Return the value of the setting `name` for the copy, recursing into sections and lists."""
    if isinstance(value, dict):
        return {key: _shrunk(key, inner, divisor) for key, inner in value.items()}
    if isinstance(value, list):
        return [_shrunk(name, inner, divisor) for inner in value]
    if type(value) is not int or value < 1:
        return value
    if name in ("pad_token_id", "bos_token_id", "eos_token_id"):
        return value % VOCABULARY
    if re.fullmatch(f"{WIDTHS}|{HEADS}", name):
        return max(1, value // divisor)
    return min([value, *(limit for pattern, limit in LIMITS.items() if re.fullmatch(pattern, name))])


def _built(config: dict[str, Any], seed: int) -> TinyCopy:
    """Build the model of a shrunken config with random weights, and run it once to see what a layer returns."""
    model = empty_model(config)
    generator = torch.Generator().manual_seed(seed)
    path = layers_path(model)
    is_text_only = model.config.get_text_config() is model.config
    text = [model] if is_text_only else [model.get_submodule(path.rpartition(".")[0]), model.get_output_embeddings()]
    if sum(tensor.numel() for part in text for tensor in part.parameters()) > MAX_PARAMETERS:
        raise MemoryError("it stays too large")
    stored = [(module, name) for module in model.modules() for name, _ in module.named_buffers(recurse=False)]
    stored = [(module, name) for module, name in stored if name not in module._non_persistent_buffers_set]
    for module, name in stored:
        module._buffers[name] = torch.zeros_like(module._buffers[name], device="cpu")
    compute_buffers(model, "cpu")
    for module, name in stored:  # a mask or a table of decays has to stay, while a constant is trained in a real model
        if len(module._buffers[name].unique()) == 1:
            module._buffers[name] = module._buffers[name].to("meta")
    needed = {module for part in text for module in part.modules()}
    for module in model.modules():
        for held in (module._parameters, module._buffers):
            for name, tensor in [pair for pair in held.items() if pair[1] is not None and pair[1].is_meta]:
                value = (
                    random_values(tensor, name, generator) if module in needed else zeros_without_memory(tensor, "cpu")
                )
                held[name] = torch.nn.Parameter(value, tensor.requires_grad) if held is module._parameters else value
    outputs: list[Any] = []
    with model.get_submodule(path)[0].register_forward_hook(lambda _, __, y: outputs.append(y)), torch.no_grad():
        model(input_ids=torch.ones(1, 2, dtype=torch.int64), use_cache=False)
    return TinyCopy(config, model, len(outputs[0]) if isinstance(outputs[0], tuple | list) else 0)


def random_values(like: torch.Tensor, name: str, generator: torch.Generator) -> torch.Tensor:
    """Return values with which every tensor matters, and rounding errors do not grow from layer to layer."""
    if not like.is_floating_point():
        return torch.randint(2, like.shape, generator=generator).to(like.dtype)
    noise = torch.randn(like.shape, generator=generator)
    if like.ndim > 1:
        return noise * 0.5 / math.sqrt(like.shape[-1])
    return 0.1 * noise + (0.0 if "bias" in name else 0.5)
