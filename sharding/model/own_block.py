"""Builds a user's custom decoder block, `model.block`, so that it is the same in every process.

Every process calls the user's constructor itself, with fixed seeds, and checks that it gives the run's parameters.
`for_stage` then splits the block's *plain* layers (Tessera's `Attention` and `FeedForward`) for tensor parallelism, and
wraps it in a `BlockRunner`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import threading
from collections.abc import Iterator, Mapping
from functools import partial

import torch
from torch import Tensor, nn

from sharding.config import ModelConfig
from sharding.model.block_runner import BlockRunner
from sharding.model.blocks import Attention, FeedForward
from sharding.model.usual_values import Values, with_stand_ins, with_usual_values
from sharding.parallel.group import TensorParallelGroup
from sharding.parallel.layers import SlicedLinear
from sharding.parallel.slices import SlicedWeight
from sharding.parallel.weight_gradients import RecordingLinear
from sharding.parts import PartError, load_part
from sharding.plan.presets import adapted_matrices
from sharding.pretrained.names import is_adapter

INDEX = "layer_index"
"""A block that has an argument of this name gets the number of its layer."""
_seeding = threading.RLock()
"""Held while a thread seeds torch's generator, which belongs to the whole process."""


def takes_index(model: ModelConfig) -> bool:
    """Whether the block is told its layer, so that layers may differ. Raises PartError."""
    make = load_part("block", model.block, model.block_hash)
    try:
        return INDEX in inspect.signature(make).parameters and INDEX not in model.block_options
    except TypeError, ValueError:  # it is built in, and has no signature
        return False


def new_block(model: ModelConfig, layer: int) -> nn.Module:
    """Call the block's class, on the current default device. It is whole, and has no adapters. Raises PartError."""
    make = load_part("block", model.block, model.block_hash)
    index = {INDEX: layer} if takes_index(model) else {}
    try:
        block = make(dataclasses.replace(model, lora_rank=0), **model.block_options, **index)
    except Exception as error:
        raise PartError(f"The block {model.block!r} cannot be built: {type(error).__name__}: {error}") from error
    if not isinstance(block, nn.Module):
        raise PartError(f"The block {model.block!r} must be a torch.nn.Module, but is a {type(block).__name__}.")
    # Compare with what the driver has measured: each parameter's shape, or else only the sizes, if there are any.
    if model.custom:
        fits = model.custom.kind(layer).shapes == parameter_shapes_of(block)
    else:
        fits = model.block_sizes in ([], [parameter.numel() for parameter in block.parameters()])
    if not fits:
        raise PartError(f"The block {model.block!r} has other parameters here than in its run.")
    return without_recording(block)


def parameter_shapes_of(block: nn.Module) -> dict[str, tuple[int, ...]]:
    """Return the shape of each parameter, by name."""
    return {name: tuple(parameter.shape) for name, parameter in block.named_parameters()}


def for_stage(block: nn.Module, model: ModelConfig, layer: int, group: TensorParallelGroup) -> nn.Module:
    """Adapt a new block to one rank: split its plain layers, add LoRA's adapters, and give it a `BlockRunner`."""
    kind = model.custom.kind(layer) if model.custom else None
    split: set[nn.Module] = set()
    plain_names = kind.plain if kind and group.size > 1 else ()
    for name in plain_names:
        plain = block.get_submodule(name)
        assert isinstance(plain, Attention | FeedForward)
        if plain.most_ranks >= group.size:
            plain.split_over(group)
            split.update(plain.modules())
    adapted_names = kind.matrices(adapted_matrices(model)) if kind else ()
    for name in adapted_names:
        linear = block.get_submodule(name)
        assert isinstance(linear, SlicedLinear)
        linear.add_adapter(model.lora_rank, model.lora_alpha)
        if linear in split:
            split.update(linear.children())
    for module in block.modules():
        if isinstance(module, SlicedWeight) and module not in split:
            module.mark_replicated()
    for name, parameter in block.named_parameters():
        parameter.requires_grad_(is_adapter(name) or not model.lora_rank)
    is_tokenwise = kind is not None and kind.is_tokenwise
    BlockRunner(block, layer, is_tokenwise=is_tokenwise, is_random=kind is not None and kind.is_random)
    return without_recording(block)


def block_with_buffers(model: ModelConfig, layer: int, group: TensorParallelGroup) -> nn.Module:
    """Build a stage's block on the CPU. No checkpoint has its buffers, so their seed is the layer's number."""
    with seeded(layer):
        with with_stand_ins():
            block = new_block(model, layer)
        return for_stage(block, model, layer, group)


def with_values(block: nn.Module, tensors: Mapping[str, Tensor]) -> nn.Module:
    """Let a block generate with these tensors as its parameters. Tied ones stay tied, and its buffers follow them."""
    for name, parameter in block.named_parameters():
        parameter.requires_grad_(False).data = tensors[name]
    return block.to(next(block.parameters()))


def without_recording(module: nn.Module) -> nn.Module:
    """Let torch compute all gradients of a user's module, also those of Tessera's layers in it."""
    for layer in module.modules():
        if isinstance(layer, RecordingLinear):
            layer.may_record = False
    return module


def seeded_block(model: ModelConfig, layer: int, seed: int, values: Values) -> nn.Module:
    """Build a whole block on the CPU with this seed. `values` fills the parameters that it makes without any."""

    def build(device: str) -> nn.Module:
        with seeded(seed), torch.device(device):
            return new_block(model, layer)

    return with_usual_values(partial(build, "cpu"), values, partial(build, "meta"))


@contextlib.contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed torch and build on the CPU inside this context, and leave the process's generator as it was."""
    with _seeding, torch.random.fork_rng(devices=[]), torch.device("cpu"):
        was_deterministic = torch.are_deterministic_algorithms_enabled()
        torch.default_generator.manual_seed(seed)
        torch._C._set_deterministic_algorithms(True)  # the public function imports torch's compiler
        try:
            yield
        finally:
            torch._C._set_deterministic_algorithms(was_deterministic)
