"""Counts the floating-point operations (FLOPs) of a stage, for estimates of speed. Does not import torch.

The built-in decoder is counted by formula. For layers of transformers (`model.generic`) and for a user's custom block,
the config holds measured counts.
"""

from __future__ import annotations

from sharding.config import ModelConfig
from sharding.plan.partition import StageSpec, whole_stage
from sharding.plan.presets import (
    adapter_parameters,
    block_matrices,
    block_parameters,
    embedding_parameters,
    layer_adapters,
    matrix_parameters,
)

BACKWARD_COST = 2
"""A backward pass computes two matmuls for each one of the forward pass: the gradients of input and weight."""
MUON_ITERATIONS = 5


def forward_flops(model: ModelConfig, stage: StageSpec, tokens: int) -> int:
    """Return the FLOPs of one sequence of `tokens` tokens in a forward pass.

    Counted are the matmuls that the model needs, 2 FLOPs for each multiplication and addition. In the causal
    attention, a token attends to itself and those before it. Norms, softmax and activation functions are left out, and
    so is what activation checkpointing computes again: the usual definition of model FLOPs (Chowdhery et al., PaLM,
    arXiv 2204.02311, appendix B), but with the causal half of the attention only. Unchosen experts do not count.
    """
    if measured := model.measured(stage.layers):
        others = _adapters(model, stage) + stage.head * model.vocab_size * model.hidden_size
        return tokens * (sum(costs.flops + tokens * costs.pair_flops for costs in measured) + 2 * others)
    if model.block_sizes:
        return tokens * (len(stage.layers) * model.block_flops + 2 * stage.head * model.vocab_size * model.hidden_size)
    weights = _matrices(model, stage) + len(stage.layers) * adapter_parameters(model)
    pairs = tokens * (tokens + 1) // 2
    attention = len(stage.layers) * 2 * model.num_heads * model.head_size * pairs  # scores, and the sum of the values
    return 2 * (tokens * weights + attention)


def backward_cost(model: ModelConfig, stage: StageSpec, tokens: int) -> float:
    """Return the ratio of the backward pass's FLOPs to the forward pass's. Frozen weights need no gradient."""
    frozen = 2 * tokens * _matrices(model, stage) if model.lora_rank else 0
    return BACKWARD_COST - frozen / max(1, forward_flops(model, stage, tokens))


def active_parameters(model: ModelConfig) -> int:
    """Return the parameters that a token passes in a mixture of experts: the chosen experts, and all other matrices."""
    return embedding_parameters(model) + _matrices(model, whole_stage(model))


def muon_flops(model: ModelConfig, stage: StageSpec) -> int:
    """Return the FLOPs of Muon's orthogonalisations in one update. A user's custom block counts as square matrices."""
    if model.lora_rank:
        return 4 * MUON_ITERATIONS * model.lora_rank * _adapters(model, stage)
    if model.generic:
        matrices = (matrix for layer in stage.layers for matrix in model.generic.kind(layer).matrices)
        return 2 * MUON_ITERATIONS * sum(max(1, matrix.experts) * _muon_products(matrix.shape) for matrix in matrices)
    if model.block_sizes:
        products = 3 * model.hidden_size * block_parameters(model)
    else:
        products = sum(map(_muon_products, block_matrices(model).values()))
    return 2 * MUON_ITERATIONS * len(stage.layers) * products


def _muon_products(shape: tuple[int, ...]) -> int:
    """Return the multiply-adds of one Newton-Schulz iteration on a matrix X of small x large values.

    A = X @ X.T and the final matmul with X take small * small * large each, and A @ A takes small ** 3.
    """
    small, large = sorted(shape)
    return small * small * (2 * large + small)


def _adapters(model: ModelConfig, stage: StageSpec) -> int:
    return sum(layer_adapters(model)[stage.first_layer : stage.last_layer])


def _matrices(model: ModelConfig, stage: StageSpec) -> int:
    """Return the number of matrix weights that one token is multiplied with in a stage, without adapters."""
    measured = sum(costs.matrix_flops for costs in model.measured(stage.layers)) // 2
    in_blocks = measured or len(stage.layers) * matrix_parameters(model)
    return in_blocks + stage.head * model.vocab_size * model.hidden_size
