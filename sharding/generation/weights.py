"""The weights of a stage, arranged for generation: projections that read the same input are one matrix.

Legend: R rows, I inputs, O outputs.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial

import torch
from torch import Tensor
from torch.nn import functional

from sharding.config import ModelConfig
from sharding.dtypes import DTYPES
from sharding.engine.host_copies import copy_values
from sharding.generation.byte_product import ByteProduct
from sharding.generation.products import Product
from sharding.model.loading import load_slice
from sharding.model.stage import build_stage
from sharding.parallel.frozen import DenseMatrix, FrozenMatrix
from sharding.parallel.group import TensorParallelGroup
from sharding.parallel.slices import parameter_slices
from sharding.parallel.token_rows import TokenRows
from sharding.plan.partition import StageSpec
from sharding.pretrained.names import TOKEN_ROWS, is_adapter


@dataclass(frozen=True)
class Projection:
    """Linear layers with the same input, whose outputs are side by side."""

    weight: Tensor | ByteProduct | tuple[FrozenMatrix, ...]
    bias: Tensor | None = None
    adapters: tuple[tuple[slice, Tensor, Tensor], ...] = ()
    """Outputs, A and B of each layer that LoRA adapts."""
    scale: float = 0.0

    @cached_property
    def _product(self) -> Callable[[Tensor], Tensor]:
        if isinstance(matrices := self.weight, Tensor):
            return Product(matrices)
        if isinstance(matrices, ByteProduct):
            return matrices
        if len(matrices) == 1:
            return matrices[0].product
        return lambda x_RI: torch.cat([one.product(x_RI) for one in matrices], 1)

    def __call__(self, x_RI: Tensor) -> Tensor:
        """Return y_RO."""
        y_RO = self._product(x_RI)
        y_RO = y_RO if self.bias is None else y_RO.add_(self.bias)
        for outputs, a, b in self.adapters:
            y_RO[:, outputs].addmm_(functional.linear(x_RI, a), b.T, alpha=self.scale)
        return y_RO

    def quantized(self) -> Projection:
        """Return it with its matrix in 8 bits, where that is faster."""
        if isinstance(self.weight, Tensor) and ByteProduct.takes(self.weight):
            return replace(self, weight=ByteProduct(self.weight))
        return self

    def bound(self, x_RI: Tensor, y_RO: Tensor) -> Callable[[], object]:
        """Return a function that does the same from one buffer into another. It sees later changes of the weights."""
        if not isinstance(self._product, Product | ByteProduct):
            return lambda: y_RO.copy_(self(x_RI))
        calls = [self._product.bound(x_RI, y_RO)]
        if self.bias is not None:
            calls.append(partial(y_RO.add_, self.bias))
        for outputs, a, b in self.adapters:
            narrow = x_RI.new_empty(len(x_RI), len(a))
            calls.append(partial(narrow.addmm_, x_RI, a.T, beta=0))
            calls.append(partial(y_RO[:, outputs].addmm_, narrow, b.T, alpha=self.scale))
        return calls[0] if len(calls) == 1 else lambda: [call() for call in calls]


@dataclass(frozen=True)
class LayerWeights:
    """Of one block."""

    attention_norm: Tensor
    qkv: Projection
    q_norm: Tensor | None
    k_norm: Tensor | None
    out: Projection
    ffn_norm: Tensor
    gate_up: Projection
    down: Projection

    def base(self) -> LayerWeights:
        """Return them without their adapters."""
        return self.changed(lambda one: replace(one, adapters=()))

    def changed(self, change: Callable[[Projection], Projection]) -> LayerWeights:
        """Return them with another projection in the place of each."""
        qkv, out, gate_up, down = map(change, (self.qkv, self.out, self.gate_up, self.down))
        return replace(self, qkv=qkv, out=out, gate_up=gate_up, down=down)


class DecoderWeights:
    """This rank's slices. They have no values until `load`.

    Args:
        model: with the type that is computed with.
        stage: the stage.
        group: the ranks of tensor parallelism.
        device: where they are.
        frozen: with LoRA, weights with which these share all but the adapters.
        matrices: frozen weights that are loaded already, by name. They get no place in `tensors`.
    """

    def __init__(
        self,
        model: ModelConfig,
        stage: StageSpec,
        group: TensorParallelGroup,
        device: str,
        frozen: DecoderWeights | None = None,
        matrices: Mapping[str, FrozenMatrix] | None = None,
    ) -> None:
        self._matrices = matrices or {}
        self._dtype = getattr(torch, DTYPES[model.dtype].torch_name)
        self.slices = parameter_slices(build_stage(model, stage, 0, "meta", group))
        self.trained = [name for name in self.slices if is_adapter(name) or not model.lora_rank]
        """Names of the parameters that training changes, in the model's order."""
        self.tensors: dict[str, Tensor] = {}
        """Parameter name -> its tensor; these are views of the projections."""
        self._blocks: dict[str, Tensor] = {}
        """The memory, by the first parameter in it."""
        self._frozen: dict[str, Tensor] = {} if frozen is None else frozen._blocks
        self._model = model
        self._device = device
        self.embedding = self._place("embedding.weight")
        self.layers = [self._layer(f"layers.{layer}") for layer in stage.layers]
        self.norm = self._place("norm.weight")
        self.head = self._projection("head") if stage.head else None
        self._rows = TokenRows(model.trained_tokens, group.share(model.vocab_size))
        self._embedding_rows, self._head_rows = map(self._place, TOKEN_ROWS)
        self._frozen = {}

    def base(self) -> DecoderWeights:
        """Return the weights of the pretrained model: the same memory, without adapters and trained rows."""
        return self._base

    @cached_property
    def _base(self) -> DecoderWeights:
        base = copy.copy(self)
        base.layers = [layer.base() for layer in self.layers]
        base._embedding_rows = base._head_rows = None
        return base

    def quantize(self) -> None:
        """Round the matrices to 8 bits where that is faster. Afterwards, no parameter can be loaded or read."""
        self.tensors = {}
        self._blocks = {}
        for index, layer in enumerate(self.layers):  # one at a time, so that little exists twice
            self.layers[index] = layer.changed(Projection.quantized)
        self.head = self.head and self.head.quantized()

    def load(self, name: str, whole: Tensor) -> None:
        """Take this rank's slice of a whole parameter."""
        copy_values(self.tensors[name], self.slices[name].of(whole))

    def load_all(self, names: Sequence[str], value: Callable[[str, Sequence[int]], Tensor]) -> None:
        """The same for several, one at a time. `value` returns a parameter from its name and shape."""
        for name in names:
            load_slice(self.tensors[name], name, self.slices[name], value)

    def load_frozen(self, value: Callable[[str, Sequence[int]], Tensor]) -> None:
        """Load the parameters that training does not change."""
        self.load_all(sorted(self.tensors.keys() - set(self.trained)), value)

    def lookup(self, rows_R: Tensor) -> Tensor:
        """Return rows of this rank's slice of the embedding."""
        if isinstance(table := self._matrices.get("embedding.weight"), DenseMatrix):
            x_RD = table.lookup(rows_R, self._dtype)
        else:
            assert self.embedding is not None
            x_RD = self.embedding.index_select(0, rows_R)
        return x_RD if self._embedding_rows is None else x_RD + self._rows.vectors(rows_R, self._embedding_rows)

    def logits(self, x_RD: Tensor) -> Tensor:
        """Return the logits of this rank's slice of the head."""
        assert self.head is not None
        logits_RV = self.head(x_RD)
        return logits_RV if self._head_rows is None else self._rows.add_logits(logits_RV, x_RD, self._head_rows)

    def _place(self, *names: str) -> Tensor | None:
        """Return memory for parameters, one after the other along their first dimension; None if the model has none."""
        if names[0] not in self.slices or names[0] in self._matrices:
            return None
        sizes = [self.slices[name].sizes for name in names]
        rows = [size[0] for size in sizes]
        block = None if is_adapter(names[0]) else self._frozen.get(names[0])
        if block is None:
            block = torch.empty((sum(rows), *sizes[0][1:]), dtype=self._dtype, device=self._device)
        self._blocks[names[0]] = block
        self.tensors.update(zip(names, torch.split(block, rows), strict=True))
        return block

    def _required(self, *names: str) -> Tensor:
        block = self._place(*names)
        assert block is not None, names
        return block

    def _projection(self, *modules: str) -> Projection:
        names = [f"{one}.weight" for one in modules]
        weight = tuple(self._matrices[name] for name in names if name in self._matrices) or self._required(*names)
        bias = self._place(*(f"{one}.bias" for one in modules))
        adapters = []
        first = 0
        for module in modules:
            outputs = slice(first, first + self.slices[f"{module}.weight"].sizes[0])
            if (a := self._place(f"{module}.lora_A.weight")) is not None:
                adapters.append((outputs, a, self._required(f"{module}.lora_B.weight")))
            first = outputs.stop
        scale = self._model.lora_alpha / self._model.lora_rank if adapters else 0.0
        return Projection(weight, bias, tuple(adapters), scale)

    def _layer(self, layer: str) -> LayerWeights:
        attention = f"{layer}.attention"
        ffn = f"{layer}.ffn"
        return LayerWeights(
            self._required(f"{attention}_norm.weight"),
            self._projection(f"{attention}.q", f"{attention}.k", f"{attention}.v"),
            self._place(f"{attention}.q_norm.weight"),
            self._place(f"{attention}.k_norm.weight"),
            self._projection(f"{attention}.out"),
            self._required(f"{ffn}_norm.weight"),
            self._projection(f"{ffn}.gate", f"{ffn}.up"),
            self._projection(f"{ffn}.down"),
        )
