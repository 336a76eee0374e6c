"""Finds misspelt keys in a config.json, and suggests the key that the user has meant. Does not import torch."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from difflib import get_close_matches
from typing import Any, NamedTuple

from sharding.pretrained.families import FIXED, SIZES

MIN_SIMILARITY = 0.85
SYNONYMS = (
    "rope_theta rope_base rotary_base rotary_emb_base theta base",
    "num_hidden_layers num_layers n_layer n_layers",
    "num_attention_heads num_heads n_head n_heads",
    "num_key_value_heads num_kv_heads n_kv_heads",
    "hidden_size d_model n_embd dim",
    "intermediate_size ffn_dim ffn_hidden_size d_ff n_inner",
    "max_position_embeddings max_positions max_seq_len n_positions",
    "num_local_experts num_experts n_routed_experts",
    "num_experts_per_tok top_k moe_top_k",
    "rms_norm_eps norm_eps layer_norm_eps layer_norm_epsilon",
    "hidden_act hidden_activation activation_function",
)
"""Each entry has the names that different families give one setting."""
OF_THE_DECODER = (
    *SIZES.values(),
    *FIXED,
    *("num_key_value_heads", "head_dim", "rms_norm_eps", "tie_word_embeddings", "attention_dropout", "layer_types"),
    *("rope_theta", "rope_scaling", "rope_parameters", "rope_type", "type", "factor", "mscale_all_dim"),
    *("original_max_position_embeddings", "low_freq_factor", "high_freq_factor"),
    *("sliding_window", "use_sliding_window", "max_window_layers", "dtype"),
)
"""The keys that decide what a model of the built-in decoder computes."""


class IgnoredValue(NamedTuple):
    """A value of a config.json that has no effect."""

    key: str
    """The full key, with dots between its sections."""
    value: Any
    reason: str
    meant: str = ""
    """The key that the user may have meant."""


def meant_key(key: str, known: Collection[str]) -> str:
    """Return the known key of which this one is a misspelling or another family's name, or an empty text."""
    synonyms = (name for names in SYNONYMS if key in names.split() for name in names.split() if name in known)
    return next(synonyms, "") or next(iter(get_close_matches(key, known, 1, MIN_SIMILARITY)), "")


def misspelt_values(content: Mapping[str, Any], section: str = "") -> Iterator[IgnoredValue]:
    """Yield the values whose keys resemble one that the built-in decoder reads."""
    for key, value in content.items():
        if key in ("rope_scaling", "rope_parameters") and isinstance(value, dict):
            yield from misspelt_values(value, f"{key}.")
        elif key not in OF_THE_DECODER and (meant := meant_key(key, OF_THE_DECODER)):
            yield IgnoredValue(section + key, value, "transformers does not know it here", meant)
