"""The control of the study: a model whose residual stream stays in a fixed random subspace.

As in Protocol Models (Ramasinghe et al., arXiv 2506.01260): every matrix that writes to the residual stream writes into
the span of `basis_DK`, and a fixed table holds the rest of each token's embedding. So K coefficients describe an
activation exactly. The last stage sends nothing, and is not constrained.

Legend: B batch, T tokens, D hidden size, K coefficients, V vocabulary, F inputs of a matrix.
"""

from __future__ import annotations

import math

import numpy as np
import torch
import torch.nn.functional as functional
from torch import Tensor, nn

from benchmarks.codecs.training import STAGES, StatelessCodec, StudySize
from sharding.codecs.base import Codec
from sharding.codecs.boundary import Boundary
from sharding.codecs.dense import DenseCodec
from sharding.codecs.formats import DenseFormat, TransformFormat, token_dtype
from sharding.codecs.whole_model import Crossing
from sharding.compression.transform import TransformCodec
from sharding.config import ModelConfig
from sharding.model.blocks import Block
from sharding.model.interface import StageModule
from sharding.plan.partition import partition


class SubspaceLinear(nn.Module):
    """Replaces a matrix that writes to the residual stream."""

    def __init__(self, weight_DF: Tensor, basis_DK: Tensor) -> None:
        super().__init__()
        self.basis_DK = basis_DK
        size, coefficients = basis_DK.shape
        self.weight = nn.Parameter(basis_DK.T @ weight_DF.detach() * math.sqrt(size / coefficients))

    def forward(self, x: Tensor) -> Tensor:
        """Return a tensor [B, T, D] in the subspace."""
        return functional.linear(x, self.weight) @ self.basis_DK.T


class SubspaceEmbedding(nn.Module):
    """A fixed table, which the receiver also has, and learned coefficients in the subspace."""

    def __init__(self, fixed_VD: Tensor, basis_DK: Tensor) -> None:
        super().__init__()
        self.fixed_VD = fixed_VD.detach().clone()
        self.basis_DK = basis_DK
        self.weight = nn.Parameter(torch.zeros(len(fixed_VD), basis_DK.shape[1]))
        self.fixed_BTD = torch.empty(0)
        """The fixed part of the microbatch that is computed."""

    def forward(self, tokens_BT: Tensor) -> Tensor:
        """Return the embedding [B, T, D]."""
        self.fixed_BTD = self.fixed_VD[tokens_BT]
        return self.fixed_BTD + functional.embedding(tokens_BT, self.weight) @ self.basis_DK.T


class SubspaceCodec(StatelessCodec):
    """Sends the coefficients of an activation, and of its gradient.

    There are as many coefficients as fit into the bytes of bf16 divided by `ratio`.

    Args:
        whole: the model, which is changed.
        model: its sizes.
        size: of the training.
        bits: of a coefficient. None: fp32, as published.
        ratio: of the bytes.
    """

    def __init__(
        self, whole: StageModule, model: ModelConfig, size: StudySize, bits: float | None, ratio: float
    ) -> None:
        budget = 2 * 2 * model.hidden_size / ratio
        ids = np.dtype(token_dtype(model.vocab_size)).itemsize
        formats = {count: _format(count, bits) for count in range(1, model.hidden_size)}
        sizes = {
            count: sum(array.nbytes for array in one.arrays((size.seq_len, count))) / size.seq_len
            for count, one in formats.items()
        }
        coefficients = max(count for count, one in sizes.items() if ids + 2 * one <= budget)
        super().__init__(ids + sizes[coefficients], sizes[coefficients])
        generator = torch.Generator().manual_seed(0)
        basis_DK, _ = torch.linalg.qr(torch.randn(model.hidden_size, coefficients, generator=generator))
        assert whole.embedding is not None
        embedding = SubspaceEmbedding(whole.embedding.weight, basis_DK)
        whole.embedding = embedding  # type: ignore[assignment]
        codec = _codec(formats[coefficients])
        crossing = Crossing(Boundary(codec, codec))

        def exchange(_block: nn.Module, _inputs: object, x_BTD: Tensor) -> Tensor:
            fixed_BTD = embedding.fixed_BTD
            received_BTK = crossing((x_BTD - fixed_BTD) @ basis_DK)
            received_BTD: Tensor = fixed_BTD + received_BTK @ basis_DK.T
            return received_BTD

        for stage in partition(model, STAGES)[:-1]:
            for layer in stage.layers:
                block = whole.layers[str(layer)]
                assert isinstance(block, Block)
                block.attention.out = SubspaceLinear(block.attention.out.weight, basis_DK)  # type: ignore[assignment]
                block.ffn.down = SubspaceLinear(block.ffn.down.weight, basis_DK)  # type: ignore[assignment]
            whole.layers[str(stage.last_layer - 1)].register_forward_hook(exchange)


def _format(coefficients: int, bits: float | None) -> DenseFormat | TransformFormat:
    return DenseFormat("fp32") if bits is None else TransformFormat(coefficients, coefficients, bits, by_channel=False)


def _codec(format_: DenseFormat | TransformFormat) -> Codec:
    if isinstance(format_, DenseFormat):
        return DenseCodec(format_, torch.float32)
    return TransformCodec(format_, torch.float32, vocab_size=1)
