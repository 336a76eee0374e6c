"""How much of a stage the largest local rank holds under tensor and expert parallelism. Does not import torch."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from functools import lru_cache

from sharding.architecture import Role, config_value
from sharding.config import ModelConfig
from sharding.local_config import LocalConfig
from sharding.plan.expert_split import held_experts
from sharding.plan.partition import StageSpec, stage_parameters
from sharding.plan.presets import layer_parameters
from sharding.plan.tensor_split import held_share, held_values


@dataclass(frozen=True)
class RankShare:
    """The shares of a stage's values on its largest rank, before ZeRO divides them among the copies."""

    weights: float = 1.0
    """The share of all weights, trained or frozen."""
    trained: float = 1.0
    """The share of the trained weights."""
    replicated: float = 0.0
    """The part of `trained` that every expert parallel rank holds, so that they add its gradients in each step."""
    dense: float = 1.0
    """The share of a parameter that belongs to no expert."""


def rank_share(model: ModelConfig, stage: StageSpec, local: LocalConfig) -> RankShare:
    """Return what the largest rank holds of a stage."""
    if local.slices == 1:
        return RankShare()
    if model.generic is None:
        share = held_share(model, local.tensor_weights)
        return RankShare(share, share, 0.0, share)
    total = stage_parameters(model, stage)
    outside_layers = total - sum(layer_parameters(model)[stage.first_layer : stage.last_layer])
    own_experts = 0.0
    all_experts = 0
    own_others = 0.0
    for kind, count in Counter(model.generic.layers[stage.first_layer : stage.last_layer]).items():
        shares = held_values(model, model.generic.layers.index(kind), local.tensor_weights)
        for tensor in model.generic.kinds[kind].tensors:
            if tensor.role is Role.EXPERTS:
                own_experts += count * tensor.size * expert_share(tensor.experts, local)
                all_experts += count * tensor.size
            else:
                own_others += count * tensor.size * shares.get(tensor.path, 1.0)
    own_others += outside_layers * table_share(local)
    weights = (own_experts + own_others) / total
    dense = own_others / (total - all_experts)
    replicated = own_others / total
    trained = weights
    if model.lora_rank:  # experts have no adapters, and one matrix of each adapter is whole on all ranks
        trained = (1 + dense) / 2
        replicated = trained
    return RankShare(weights, trained, replicated if local.expert_parallel > 1 else 0.0, dense)


def table_share(local: LocalConfig) -> float:
    """Return the largest rank's share of the token ids, and of the heads and columns of a layer that is split."""
    return max(local.tensor_weights) / sum(local.tensor_weights)


def expert_share(experts: int, local: LocalConfig) -> float:
    """Return the largest rank's share of a layer's experts."""
    return _most_experts(experts, local.expert_parallel, local.tensor_weights) / experts


@lru_cache(maxsize=256)
def _most_experts(experts: int, expert_ranks: int, tensor_weights: tuple[float, ...]) -> int:
    return max(len(held) for ranks in held_experts(experts, expert_ranks, tensor_weights) for held in ranks)


def layer_experts(model: ModelConfig, layer: int) -> int:
    """Return the number of a layer's experts that ranks can divide; 0 if it has none."""
    tensors = model.generic.kind(layer).matrices if model.generic else ()
    return max((tensor.experts for tensor in tensors), default=0)


def chosen_experts(model: ModelConfig) -> int:
    """Return how many experts of a layer compute each token."""
    names = ("num_experts_per_tok", "num_experts_per_token", "top_k_experts", "moe_top_k", "moe_topk", "moe_k")
    chosen = config_value(model.generic.config, *names) if model.generic else None
    return chosen if isinstance(chosen, int) else 1
