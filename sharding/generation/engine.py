"""The shard of a run that only answers requests: weights and caches, without DeepSpeed, gradients or an optimizer."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.dtypes import DTYPES
from sharding.engine.broadcast import from_first_rank
from sharding.engine.device_choice import choose_device, prepare_device
from sharding.engine.host_copies import moved
from sharding.engine.interface import Engine
from sharding.engine.named_state import MODEL, SliceAddress, StateSlice, tensor_name
from sharding.engine.parameter_hash import ParameterHash
from sharding.engine.process_group import join_group
from sharding.engine.rank_waits import wait_for_ranks
from sharding.engine.spec import EngineSpec
from sharding.generation.batch import Batch, Computed
from sharding.generation.copies import LoadedCopy
from sharding.generation.decoder import StageDecoder
from sharding.generation.generic_layers import StageWeights, weights_class
from sharding.generation.products import Product
from sharding.generation.remainders import Remainder
from sharding.generation.weights import DecoderWeights
from sharding.local_config import LocalConfig
from sharding.measurement.device import peak_memory
from sharding.measurement.stopwatch import Stopwatch
from sharding.model.initial_values import InitialValues
from sharding.model.loading import layers_to_freeze, load_frozen
from sharding.model.stage import build_stage
from sharding.parallel.local_ranks import calm_gloo_threads, form_groups
from sharding.parallel.pieces import Layout, Piece, gather_layout
from sharding.plan.partition import stage_parameters, trained_parameters
from sharding.zero.heap import trim_heap


class ServingEngine(Engine):
    """The torch side of a shard that only generates: weights and caches, without DeepSpeed or an optimizer.

    A shard makes one in place of a `StageEngine` if the run does not train. It begins with the initial weights,
    which `load_named_state` replaces, and computes each batch in `generate`. Batches have to come in order, because
    each may open, extend and free sequences.

    Its state has the names of `StageEngine`'s, but only the trained parameters, rounded to the model's type. So it
    reads a part of a checkpoint, and replicas fetch and hash it as in training. With several ranks, all of them must
    make the same calls in the same order. `load_named_state` raises ValueError for a state that does not fit.

    Args:
        spec: the settings of the shard, whose ranks are all tensor parallel.
        kept: see `StageDecoder`.
    """

    gradient_length = 0
    counted: frozenset[tuple[int, int]] = frozenset()

    def __init__(self, spec: EngineSpec, kept: Mapping[int, int]) -> None:
        self.spec = spec
        local = spec.local
        model = spec.model
        self.device = choose_device(local.device)
        self.stopwatch = Stopwatch()
        torch.set_num_threads(local.threads)
        self.is_partitioned = local.world_size > 1
        if self.is_partitioned:
            join_group(spec.rank, local.world_size, spec.rendezvous, self.device)
        self.computes_on = prepare_device(self.device, local, model.dtype, model, Product)
        compute_type = self.computes_on.compute_type
        group = form_groups(
            spec.rank, LocalConfig(tensor_parallel=local.tensor_parallel, tensor_shares=local.tensor_shares)
        ).tensor
        computed = replace(model, dtype=compute_type)
        values = InitialValues(model, spec.train.seed)
        layers = layers_to_freeze(build_stage(computed, spec.stage, 0, "meta", group), model, self.device)
        matrices = {name: load_frozen(name, one, computed, self.device, values) for name, one in layers.items()}
        self._weights = weights_class(spec.model)(computed, spec.stage, group, self.device, matrices=matrices)
        shared = self._weights if model.lora_rank else None
        self._new_weights = partial(weights_class(model), computed, spec.stage, group, self.device, shared, matrices)
        self._others: dict[int, StageWeights] = {}
        """Further versions, which share the frozen weights."""
        self._decoder = StageDecoder(model, spec.stage, compute_type, group, self.device, kept)
        self._remainders: dict[str, Remainder | None] = {}
        """What bf16 has rounded away of this rank's slices of an fp32 state, in the machine's memory."""
        self._state = {tensor_name(MODEL, name): name for name in self._weights.trained}
        self._weights.load_frozen(values)
        for name in self._weights.trained:
            self._put(name, values(name, self._weights.slices[name].shape))
        self.parameters_count = stage_parameters(model, spec.stage)
        if self.is_partitioned:
            wait_for_ranks(self.parameters_count)
        self.layout = self._layout()
        """The piece that each rank has of every trained parameter."""
        count = trained_parameters(model, spec.stage)
        frozen_hash = values.frozen_hash(group, self.device)
        self._hash = ParameterHash(self, self._weights.trained, frozen_hash, count, self.device)
        if self.is_partitioned:
            calm_gloo_threads()
        trim_heap(self.parameters_count)

    def generate(self, batch: Batch) -> Computed:
        """See `StageDecoder.run`."""
        if torch.get_num_threads() != self.spec.local.threads:  # each thread that calls has its own number
            torch.set_num_threads(self.spec.local.threads)
        return self._decoder.run(batch, self._others.get(batch.version, self._weights))

    def empty_copy(self, version: int) -> LoadedCopy:
        """Add a version beside the usual weights, and return what takes its parameters."""
        self._others[version] = self._new_weights()
        return LoadedCopy(self._others[version])

    def only_draft(self) -> None:
        """Give up the state and the exact weights for speed and memory. Call it before the first batch."""
        self._remainders.clear()
        if isinstance(self._weights, DecoderWeights):
            self._weights.quantize()
        trim_heap(self.parameters_count)

    def discard(self) -> None:
        """There is no work of a step to forget."""

    def _put(self, name: str, whole: Tensor) -> None:
        whole = whole.to(getattr(torch, DTYPES[self.spec.model.dtype].torch_name))
        self._weights.load(name, whole)
        if (whole.dtype, self._weights.tensors[name].dtype) == (torch.float32, torch.bfloat16):
            self._remainders[name] = Remainder.of(self._weights.slices[name].of(whole).cpu())

    def _layout(self) -> Layout:
        slices = {name: self._weights.slices[name] for name in self._weights.trained}
        own = {name: Piece.of(held, 0, math.prod(held.sizes)) for name, held in slices.items()}
        if self.is_partitioned and own:
            return gather_layout(own, self.spec.local.world_size, self.device)
        return {name: [piece] for name, piece in own.items()}

    def _own_slice(self, name: str) -> Tensor:
        own = self._weights.tensors[name]
        remainder = self._remainders.get(name)
        return own.float() if remainder is None else remainder.restore(moved(own, "cpu"))

    def own_piece(self, name: str) -> Tensor:
        """Return the flat fp32 values of this rank's piece in `layout`."""
        return self._own_slice(name).reshape(-1)

    def own_weights(self, name: str) -> Tensor:
        """Return a whole parameter, as `parameter_hash.Weights` asks."""
        own = self._own_slice(name)
        if not self.is_partitioned:
            return own
        held = self._weights.slices[name]
        whole = torch.full(held.shape, -0.0)
        held.of(whole).copy_(own)
        return whole

    def parameter_hash(self) -> str:
        """Return a hash of all parameters, in any layout. A collective call."""
        return self._hash()

    def state_inventory(self) -> tuple[StateSlice, ...]:
        """Return the slices that `named_state` yields, in its order, without values."""
        shapes = {tensor: self._weights.slices[name].shape for tensor, name in self._state.items()}
        return tuple(StateSlice(tensor, "float32", shape, (0,) * len(shape), shape) for tensor, shape in shapes.items())

    def named_state(self, names: Collection[str] | None = None) -> Iterator[tuple[StateSlice, Tensor]]:
        """Yield the state's tensors, all or those in `names`, fp32 on the CPU. Do not write to them."""
        for one in self.state_inventory():
            if names is None or one.name in names:
                whole = self.own_weights(self._state[one.name])
                if self.is_partitioned:
                    whole = moved(whole, self.device)
                    dist.all_reduce(whole.view(torch.int32), dist.ReduceOp.MAX)
                yield one, moved(whole, "cpu")

    def load_named_state(self, tensors: Iterable[tuple[SliceAddress, Tensor]] | None) -> None:
        """Replace the state; see `StageEngine.load_named_state`. Raises ValueError."""
        missing = {one.name: one.sizes for one in self.state_inventory()}
        if self.is_partitioned:
            tensors = from_first_rank(self.state_inventory(), tensors, self.device)
        for address, values in tensors or ():
            if missing.pop(address.name, None) != tuple(values.shape):
                raise ValueError(f"tensor {address.name!r} of shape {tuple(values.shape)} is not part of this state.")
            self._put(self._state[address.name], values)
        if missing:
            raise ValueError(f"the state lacks {len(missing)} tensors, the first is {next(iter(missing))!r}.")
        trim_heap(self.parameters_count)

    def peak_flops(self) -> float:
        """Return 0 for unknown: no step is compared with it."""
        return 0.0

    def peak_memory(self) -> int:
        """Return the most bytes that this process had on the device at any time."""
        return peak_memory(self.device)

    def inventory(self) -> dict[str, tuple[int, ...]]:
        """Return name and full shape of every parameter."""
        return {name: held.shape for name, held in self._weights.slices.items()}
