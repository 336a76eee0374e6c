"""Gives a stage its memory and its values. Pretrained weights pass through a few rows at a time.

`build_stage` makes a stage on the meta device, and then calls `fill_stage`. A *frozen* weight is one that LoRA does not
train. It can become a `FrozenMatrix`, which is no parameter, and so may be quantized or stay on the host.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor, nn

from sharding.config import ModelConfig
from sharding.model.initial_values import InitialValues
from sharding.parallel.frozen import DenseMatrix, FrozenMatrix, QuantizedMatrix
from sharding.parallel.layers import SlicedLinear, VocabParallelEmbedding
from sharding.parallel.slices import ParameterSlice, parameter_slices
from sharding.pretrained.stage_tensors import quantized_type
from sharding.pretrained.stored import MemoryTensor, TensorSource
from sharding.pretrained.value_types import QUANTIZED
from sharding.pretrained.weights import TORCH_TYPES, in_memory, tensor_rows

Values = Callable[[str, Sequence[int]], Tensor]
"""Returns a whole parameter from its name and shape."""
Freezable = SlicedLinear | VocabParallelEmbedding


def layers_to_freeze(stage: nn.Module, model: ModelConfig, device: str) -> dict[str, Freezable]:
    """Return the layers whose weight becomes a `FrozenMatrix`, by the name of that weight."""
    layers = {f"{name}.weight": layer for name, layer in stage.named_modules() if isinstance(layer, Freezable)}
    if model.frozen != "model":
        return layers
    # `model.frozen=model` leaves frozen weights as parameters, apart from the embedding of a LoRA run on a GPU.
    leaves_device = bool(model.lora_rank) and device != "cpu"
    return {
        name: layer for name, layer in layers.items() if leaves_device and isinstance(layer, VocabParallelEmbedding)
    }


def frozen_layers(stage: nn.Module) -> dict[str, Freezable]:
    """Return the layers of a loaded stage that have a `FrozenMatrix`, by the name of the weight that it replaces."""
    return {
        f"{name}.weight": layer
        for name, layer in stage.named_modules()
        if isinstance(layer, Freezable) and layer.frozen
    }


def fill_stage(stage: nn.Module, model: ModelConfig, device: str, values: Values, *, offloaded: bool = False) -> None:
    """Load the parameters of a stage that was made on the meta device. Raises PretrainedError.

    Args:
        stage: its buffers are left as they are.
        model: its `dtype` is the one that the device computes with.
        device: the device that computes.
        values: `InitialValues` is read by rows; any other function is asked for whole parameters.
        offloaded: the weights stay in host memory, from where each pass fetches them.
    """
    home = "cpu" if offloaded else device
    for name, layer in layers_to_freeze(stage, model, device).items():
        freeze(layer, load_frozen(name, layer, model, home, values), device)
    parameters = dict(stage.named_parameters())
    for name, held in parameter_slices(stage).items():
        if (parameter := parameters[name]).is_meta:
            owner, _, attribute = name.rpartition(".")
            memory = torch.empty(parameter.shape, dtype=parameter.dtype, device=home)
            parameter = nn.Parameter(memory, parameter.requires_grad)
            setattr(stage.get_submodule(owner), attribute, parameter)
        load_slice(parameter.detach(), name, held, values)


def freeze(layer: nn.Module, matrix: FrozenMatrix, device: str) -> None:
    """Put a frozen matrix in the place of a layer's weight."""
    assert isinstance(layer, Freezable)
    layer.frozen = matrix
    dtype = layer.weight.dtype
    del layer.weight
    vars(layer)["weight"] = torch.empty(0, dtype=dtype, device=device)  # some models ask it for type and device


def load_slice(target: Tensor, name: str, held: ParameterSlice, values: Values) -> None:
    """Write this rank's slice of a parameter into a tensor. Raises PretrainedError."""
    if held.is_empty:
        _skip(name, values)
    elif isinstance(values, InitialValues) and held.shape and (source := values.source(name, held.shape)) is not None:
        _copy_rows(target, source, held, rounded=values.rounds_to_bf16)
    else:
        target.copy_(held.of(values(name, held.shape)))


def load_frozen(name: str, layer: Freezable, model: ModelConfig, device: str, values: Values) -> FrozenMatrix:
    """Return the frozen weight of a layer. An embedding is only looked up, so it stays on the host."""
    held = layer.weight_slice
    if held.is_empty:
        _skip(name, values)
        return DenseMatrix(torch.empty(held.sizes))
    is_linear = isinstance(layer, SlicedLinear)
    quantizes = isinstance(layer, SlicedLinear) and layer.may_quantize
    source = None
    rounded = "bf16" in (model.dtype, model.frozen)
    if isinstance(values, InitialValues):
        source = values.source(name, held.shape, quantizes=quantizes)
        rounded = rounded or values.rounds_to_bf16
    # Without a pretrained source, quantize in memory: these may be trained weights, which must not stay in the cache.
    if source is None:
        source = in_memory(values(name, held.shape))
        if quantizes and (kind := quantized_type(model)):
            source = MemoryTensor(kind, held.shape, np.concatenate([*source.rounded_pieces(kind)]))
    if is_linear and source.dtype in QUANTIZED and model.frozen != "bf16":
        return QuantizedMatrix(source.dtype, source.pieces(), held, device)
    dtype = torch.bfloat16 if rounded else TORCH_TYPES.get(source.dtype, torch.float32)
    dense = torch.empty(held.sizes, dtype=dtype, device=device if is_linear else "cpu")
    _copy_rows(dense, source, held, rounded=rounded)
    return DenseMatrix(dense)


def _skip(name: str, values: Values) -> None:
    if isinstance(values, InitialValues):
        values.leave_to_other_rank(name)


def _copy_rows(target: Tensor, source: TensorSource, held: ParameterSlice, *, rounded: bool) -> None:
    """Copy this rank's slice of a stored tensor, a few rows at a time. With `rounded`, round it to bf16 first."""
    first = held.offsets[0]
    count = held.sizes[0]
    for rows, values in tensor_rows(source):
        start = max(rows.start, first)
        stop = min(rows.stop, first + count)
        if start < stop:
            box = ParameterSlice(held.shape, (start - rows.start, *held.offsets[1:]), (stop - start, *held.sizes[1:]))
            target[start - first : stop - first].copy_(box.of(values.bfloat16() if rounded else values))
