"""Linear layers and the embedding, split over the ranks of tensor parallelism.

They are torch's modules with a slice of the weight. With one rank they do exactly what torch's modules do.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from torch import Tensor, nn

from sharding.parallel.frozen import DenseMatrix, FrozenMatrix
from sharding.parallel.group import TensorParallelGroup, sum_over_ranks
from sharding.parallel.sequence import leave_layer
from sharding.parallel.slices import ParameterSlice, SlicedWeight
from sharding.parallel.weight_gradients import RecordingLinear


class AdapterMatrix(SlicedWeight, nn.Linear):
    """One of LoRA's two matrices. Its gradient is too small to be worth deferring."""

    def __init__(self, held: ParameterSlice) -> None:
        super().__init__(held.sizes[1], held.sizes[0], bias=False)
        self.weight_slice = held


class SlicedLinear(SlicedWeight, RecordingLinear):
    """A linear layer with a rectangular slice of the weight, to which LoRA can add an adapter."""

    def __init__(self, held: ParameterSlice, *, bias: bool = False) -> None:
        super().__init__(held.sizes[1], held.sizes[0], bias=bias)
        self.weight_slice = held
        self.lora_scale = 0.0

    def add_adapter(self, rank: int, alpha: float) -> None:
        """Compute W x + alpha / rank * B A x from now on (Hu et al., arXiv 2106.09685).

        A has this rank's inputs and B its outputs. So one of them is whole on all ranks, which compute parts of its
        gradient, and the ranks exchange nothing more.
        """
        held = self.weight_slice
        outputs, inputs = held.shape
        row, column = held.offsets
        rows, columns = held.sizes
        self.lora_A = AdapterMatrix(ParameterSlice((rank, inputs), (0, column), (rank, columns)))
        self.lora_B = AdapterMatrix(ParameterSlice((outputs, rank), (row, 0), (rows, rank)))
        self.lora_scale = alpha / rank

    def forward(self, x: Tensor) -> Tensor:
        """Return this rank's outputs, from this rank's inputs."""
        if not self.lora_scale:
            return super().forward(x)
        # The adapter comes first: a recomputation ends with the last saved tensor, and may then skip the large matmul.
        added: Tensor = self.lora_B(self.lora_A(x) * self.lora_scale)
        return super().forward(x) + added


@contextmanager
def without_adapters(module: nn.Module) -> Iterator[None]:
    """Switch off LoRA's adapters inside this context, so that the module computes as the pretrained model does."""
    scales = {layer: layer.lora_scale for layer in module.modules() if isinstance(layer, SlicedLinear)}
    try:
        for layer in scales:
            layer.lora_scale = 0.0
        yield
    finally:
        for layer, scale in scales.items():
            layer.lora_scale = scale


class ColumnParallelLinear(SlicedLinear):
    """Computes a range of the outputs. The input must come from `enter_layer`, once for all layers that read it.

    Args:
        in_features: size of the input.
        out_features: size of the output of all ranks.
        outputs: those that this rank computes. Ranks may compute the same ones.
        bias: whether the outputs have one.
    """

    def __init__(self, in_features: int, out_features: int, outputs: range, *, bias: bool = False) -> None:
        held = ParameterSlice((out_features, in_features), (outputs.start, 0), (len(outputs), in_features))
        super().__init__(held, bias=bias)
        if bias:
            self.bias_slice = ParameterSlice((out_features,), (outputs.start,), (len(outputs),))


class RowParallelLinear(SlicedLinear):
    """Takes a range of the inputs, and returns the sum over the ranks for the tokens that this rank has then.

    Args:
        in_features: size of the input of all ranks.
        out_features: size of the output.
        inputs: those that this rank has.
        group: the ranks.
    """

    def __init__(self, in_features: int, out_features: int, inputs: range, group: TensorParallelGroup) -> None:
        super().__init__(ParameterSlice((out_features, in_features), (0, inputs.start), (out_features, len(inputs))))
        self._group = group

    def forward(self, x: Tensor) -> Tensor:
        """Return the output; the same on all ranks without sequence parallelism."""
        return leave_layer(super().forward(x), self._group)


class VocabParallelEmbedding(SlicedWeight, nn.Embedding):
    """Holds the vectors of a range of the token ids.

    Args:
        vocab_size: number of token ids.
        hidden_size: size of a vector.
        group: the ranks.
        pad_token_id: the id whose vector gets no gradient; -1 for none.
    """

    frozen: FrozenMatrix | None = None
    """A frozen table in host memory may take the place of the weight, which is empty then."""

    def __init__(self, vocab_size: int, hidden_size: int, group: TensorParallelGroup, pad_token_id: int = -1) -> None:
        tokens = group.share(vocab_size)
        super().__init__(len(tokens), hidden_size, pad_token_id - tokens.start if pad_token_id in tokens else None)
        self.weight_slice = ParameterSlice((vocab_size, hidden_size), (tokens.start, 0), (len(tokens), hidden_size))
        self._tokens = tokens
        self._group = group

    def lookup(self, rows: Tensor) -> Tensor:
        """Return rows of this rank's slice."""
        if isinstance(self.frozen, DenseMatrix):
            x = self.frozen.lookup(rows, self.weight.dtype)
        else:
            x = super().forward(rows)
        return x if self.trained_rows is None else x + self.trained_rows.vectors(rows, self.token_rows)

    def forward(self, tokens_BT: Tensor) -> Tensor:
        """Return the vectors [B, T, D] of int64 token ids, the same on all ranks."""
        if self._group.size == 1:
            return self.lookup(tokens_BT)
        is_held = (tokens_BT >= self._tokens.start) & (tokens_BT < self._tokens.stop)
        x_BTD = self.lookup((tokens_BT - self._tokens.start).where(is_held, 0))
        return sum_over_ranks(x_BTD.where(is_held.unsqueeze(-1), 0.0), self._group)
