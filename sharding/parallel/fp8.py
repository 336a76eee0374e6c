"""Computes the matmuls of linear layers in FP8, by torchao's tensorwise recipe (Micikevicius et al., arXiv 2209.05433).

A layer has three: for its output, its input's gradient and its weight's gradient. A *factor* is one of their operands.

Each factor is scaled so that its largest value is the largest of its type: e4m3 for inputs and weights, e5m2 for
gradients. A rank scales what it holds, so ranks exchange nothing more. Parameters and results stay in bf16.

torchao's `Float8Linear` is fast only inside a block that is compiled as a whole, and computes the weight's gradient in
the backward pass. Here its cast is a kernel of its own, and the gradient goes to `WeightGradients` in fp32.

torchao takes seconds to import, so only the functions that need it do that.

Legend: R rows, C columns, I inputs, O outputs. In a `Factor`, each is padded to a multiple of 16.
"""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from sharding.packages import hide_torchao_warnings
from sharding.parallel.frozen import FrozenMatrix

MULTIPLE = 16
"""The GPU's kernel takes only sizes that are multiples of this."""
KEPT_SHARE = 0.1
"""The share of a GPU's spare memory that weights in FP8 may take. Activations make better use of the rest: they save
a whole forward pass, and kept weights only their casts."""


class Factor(NamedTuple):
    """A matrix in FP8, in both layouts: the GPU's kernel sums only along rows, and two matmuls need different axes."""

    values: Tensor
    transposed: Tensor
    unit: Tensor
    """What a value of 1 stands for: the inverse of torchao's scale."""


Cast = Callable[[Tensor, torch.dtype], tuple[Tensor, Tensor, Tensor]]


class Fp8Layer(Protocol):
    """What the matmuls need of a linear layer; see `RecordingLinear`."""

    in_features: int
    out_features: int
    weight: Tensor
    frozen: FrozenMatrix | None
    fp8: Fp8Products | None
    defer: Callable[[Callable[[], Tensor]], None] | None


class FactorTypes(NamedTuple):
    """The FP8 type of each kind of factor. They differ between NVIDIA's and AMD's GPUs."""

    input: torch.dtype
    weight: torch.dtype
    gradient: torch.dtype


@cache
def factor_types() -> FactorTypes:
    """Import torchao, and return the types of its recipe. Call it before `cast_to_fp8` is compiled."""
    hide_torchao_warnings()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        from torchao import float8

        # Any conversion makes torchao work around a fault of Triton in kernels that store transposed FP8 values.
        float8.convert_to_float8_training(nn.Identity())
    recipe = float8.Float8LinearConfig.from_recipe_name("tensorwise")
    casts = recipe.cast_config_input, recipe.cast_config_weight, recipe.cast_config_grad_output
    return FactorTypes(*(cast.target_dtype for cast in casts))


def cast_to_fp8(x_RC: Tensor, dtype: torch.dtype) -> tuple[Tensor, Tensor, Tensor]:
    """Return the fields of the `Factor` of a matrix whose sizes are multiples of 16."""
    from torchao.float8.float8_utils import amax_to_scale, to_fp8_saturated

    for size in x_RC.shape:  # a compiled kernel for any sizes needs this fact for wide loads and stores
        torch._check(size % MULTIPLE == 0)
    # Rows first: that spreads the reduction over the GPU, whatever the sizes are. The scale is the result of a
    # reduction, too, or Inductor would repeat torchao's division in float64 in each thread of the cast.
    largest = x_RC.abs().amax(1).view(MULTIPLE, -1).amax(1)
    scale = amax_to_scale(largest, dtype).amin()
    values_RC = to_fp8_saturated(x_RC.float() * scale, dtype)
    return values_RC, values_RC.T.contiguous(), scale.reciprocal()


class Fp8Products:
    """Takes over the matmuls of these linear layers, and caches the casts that several of them can share."""

    def __init__(self, layers: Sequence[Fp8Layer]) -> None:
        for layer in layers:
            layer.fp8 = self
        self._weight_values = sum(layer.in_features * layer.out_features for layer in layers)
        self.cast: Cast = cast_to_fp8
        """The eager kernel, or a compiled one."""
        self._keeps_weights = False
        self._types = factor_types()
        self._weights: dict[Fp8Layer, Factor] = {}
        self._last_input: tuple[weakref.ref[Tensor], int, Factor] | None = None
        """The input that was cast last, while it lives, with its version. Several layers often read the same one."""

    def keep_weights_if_room(self, spare_bytes: int) -> int:
        """Cast each weight only once until `forget_weights`, if there is room. Return the bytes that this takes."""
        nbytes = 2 * self._weight_values  # a `Factor` has each value twice
        self._keeps_weights = nbytes <= KEPT_SHARE * spare_bytes
        return nbytes if self._keeps_weights else 0

    def forget_weights(self) -> None:
        """Drop the kept weights. Call it whenever a parameter changes."""
        self._weights.clear()

    def linear(self, layer: Fp8Layer, x: Tensor) -> Tensor:
        """Return x times a layer's transposed weight. Neither may be empty."""
        outputs = layer.out_features
        x_factor = self._of_input(x)
        shaped_RO = _Gradients.apply(x, layer.weight, x_factor.transposed, x_factor.unit, layer, self)
        weight = self.of_weight(layer, layer.weight, x)
        y_RO: Tensor = _Values.apply(shaped_RO, x_factor.values, x_factor.unit, weight.values, weight.unit)
        return _unpadded(y_RO, x.numel() // x.shape[-1], outputs).view(*x.shape[:-1], outputs)

    def of_weight(self, layer: Fp8Layer, weight_OI: Tensor, like: Tensor) -> Factor:
        """Cast a layer's weight to FP8, or return the cached cast. A frozen matrix takes the place of `weight_OI`.

        The result is on the device of `like`.
        """
        keeps = self._keeps_weights and not torch.compiler.is_compiling()
        if keeps and layer in self._weights:
            return self._weights[layer]
        if layer.frozen is not None:
            weight_OI = layer.frozen.rows(slice(0, layer.out_features), like)
        factor = self._factor(weight_OI, self._types.weight)
        if keeps:
            self._weights[layer] = factor
        return factor

    def of_gradient(self, g_RO: Tensor) -> Factor:
        """Cast the gradient of a layer's output to FP8."""
        return self._factor(g_RO, self._types.gradient)

    def _of_input(self, x: Tensor) -> Factor:
        """Cast a layer's input to FP8, or reuse the last cast if it was of the same, unchanged tensor."""
        if torch.compiler.is_compiling():  # the compiler finds equal casts by itself
            return self._factor(x, self._types.input)
        if self._last_input is not None:
            reference, version, factor = self._last_input
            if reference() is x and version == x._version:
                return factor
        factor = self._factor(x, self._types.input)
        self._last_input = weakref.ref(x, self._forget_input), x._version, factor
        return factor

    def _forget_input(self, _: object) -> None:
        self._last_input = None

    def _factor(self, x: Tensor, dtype: torch.dtype) -> Factor:
        x_RC = x.detach().reshape(-1, x.shape[-1])
        rows, columns = x_RC.shape
        if rows % MULTIPLE or columns % MULTIPLE:
            x_RC = nn.functional.pad(x_RC, (0, -columns % MULTIPLE, 0, -rows % MULTIPLE))
        cast = cast_to_fp8 if torch.compiler.is_compiling() else self.cast
        return Factor(*cast(x_RC.contiguous(), dtype))


class _Gradients(torch.autograd.Function):
    """Saves a matmul's inputs and has its backward pass. It returns only the padded shape; `_Values` adds the values.

    Activation checkpointing stops recomputing at the last saved tensor. Saving first lets it skip a block's last
    matmul.
    """

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, weight_OI: Tensor, x_IR: Tensor, x_unit: Tensor, layer: Fp8Layer, fp8: Fp8Products
    ) -> Tensor:
        ctx.is_trained = weight_OI.requires_grad and layer.frozen is None
        ctx.save_for_backward(weight_OI, *((x_IR, x_unit) if ctx.is_trained else ()))
        ctx.shape = x.shape
        ctx.layer = layer
        ctx.fp8 = fp8
        return x.new_empty(()).expand(x_IR.shape[1], layer.out_features + -layer.out_features % MULTIPLE)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        weight_OI, *saved_input = ctx.saved_tensors
        g_RO = gradients[0]
        layer: Fp8Layer = ctx.layer
        g = ctx.fp8.of_gradient(g_RO)
        g_x = None
        g_OI = None
        if ctx.needs_input_grad[0]:
            weight = ctx.fp8.of_weight(layer, weight_OI, g_RO)
            g_RI = _product(g.values, g.unit, weight.transposed, weight.unit, g_RO.dtype)
            g_x = _unpadded(g_RI, ctx.shape.numel() // ctx.shape[-1], ctx.shape[-1]).view(ctx.shape)
        if ctx.is_trained:
            compute = partial(_weight_gradient, layer, g.transposed, g.unit, *saved_input)
            if layer.defer is None:
                g_OI = compute(dtype=g_RO.dtype)
            else:
                layer.defer(partial(compute, dtype=torch.float32))
        return g_x, g_OI, None, None, None, None


class _Values(torch.autograd.Function):
    """Computes the forward matmul, and passes its gradient on to `_Gradients`."""

    @staticmethod
    def forward(ctx: Any, shaped_RO: Tensor, x_RI: Tensor, x_unit: Tensor, weight_OI: Tensor, unit: Tensor) -> Tensor:
        return _product(x_RI, x_unit, weight_OI, unit, shaped_RO.dtype, is_forward=True)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        return gradients[0], None, None, None, None


def _weight_gradient(
    layer: Fp8Layer, g_OR: Tensor, g_unit: Tensor, x_IR: Tensor, x_unit: Tensor, *, dtype: torch.dtype
) -> Tensor:
    return _unpadded(_product(g_OR, g_unit, x_IR, x_unit, dtype), layer.out_features, layer.in_features)


def _product(
    left: Tensor, left_unit: Tensor, right: Tensor, right_unit: Tensor, dtype: torch.dtype, *, is_forward: bool = False
) -> Tensor:
    """Return one matrix times the transpose of another. As in the recipe, only the forward pass sums the fast way.

    torchao's wrapper of this kernel would launch two more for each product, which invert the scales.
    """
    if left.is_cpu:  # fp32 has each product of two FP8 values exactly
        return (left.float() @ right.float().T * (left_unit * right_unit)).to(dtype)
    return torch._scaled_mm(left, right.T, left_unit, right_unit, out_dtype=dtype, use_fast_accum=is_forward)


def _unpadded(x_RC: Tensor, rows: int, columns: int) -> Tensor:
    return x_RC if x_RC.shape == (rows, columns) else x_RC[:rows, :columns].contiguous()
