"""One shard's state as named tensors, independent of pipeline partition, ZeRO stage, dtype and number of ranks.

Snapshots, checkpoints and joiners read and write the state through these names. A *kind* is one sort of state, such as
the weights or a moment. With AdamW, the parameter `norm.weight` has these tensors:

    model.norm.weight                  the fp32 value (the master weight of a bf16 model)
    optimizer.ema.norm.weight          its moving average, if the run keeps one; divided among ranks as the weights are
    optimizer.exp_avg.norm.weight      a moment, with one value for each element
    optimizer.exp_avg_sq.norm.weight   the second moment
    optimizer.step.norm.weight         the step count, a scalar

The tensors of a parameter are adjacent, and parameters are in the order of the layers: a stage of another layout reads
one range.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.config import OptimizerConfig
from sharding.engine.host_copies import copy_values, moved
from sharding.engine.zero_fragments import Fragment, find_fragments
from sharding.optimizers.builder import state_kinds
from sharding.optimizers.custom_updates import CustomUpdates
from sharding.optimizers.ema import move_average
from sharding.optimizers.matrix_updates import MatrixUpdates
from sharding.optimizers.reproducible import chunks
from sharding.optimizers.unknown_moments import UNKNOWN, fill_unknown, second_moment_from, typical_square
from sharding.parallel.pieces import Layout, Piece, gather_layout, with_owners
from sharding.parallel.slices import ParameterSlice

MODEL = "model"
EMA = "ema"
WEIGHTS = (MODEL, EMA)
"""The kinds of state that are no moments."""
STEP = "step"
SECOND_MOMENT = "exp_avg_sq"


@dataclass(frozen=True)
class StateSlice:
    """A slice of a tensor of the whole model. `NamedState` exports and loads whole tensors."""

    name: str
    dtype: str
    """torch's name of the type, such as `float32`."""
    shape: tuple[int, ...]
    """Shape of the whole tensor."""
    offsets: tuple[int, ...]
    """Index of the slice's first element in each dimension."""
    sizes: tuple[int, ...]
    """Shape of the slice."""


class SliceAddress(Protocol):
    """The tensor that a slice belongs to, and its place there. A StateSlice has it, a checkpoint's slices as well."""

    @property
    def name(self) -> str: ...
    @property
    def offsets(self) -> tuple[int, ...]: ...


@dataclass(frozen=True)
class DividedTensor:
    """A tensor of the state of which each rank holds a piece. Pieces may overlap."""

    pieces: Sequence[Piece]
    own: Callable[[], Tensor]
    """Returns a flat view of this rank's piece, which must not be empty, on any device."""


@dataclass(frozen=True)
class OwnedTensor:
    """A tensor of the state that is put together when it is needed."""

    owner: int | None
    """The rank that has it; None if all of them do."""
    get: Callable[[], Tensor]
    """Returns it on that rank."""


Holding = DividedTensor | OwnedTensor


def tensor_name(kind: str, parameter: str) -> str:
    """Return the name of the tensor that holds one kind of state (`model`, `exp_avg`, `step`) of a parameter."""
    return f"{MODEL}.{parameter}" if kind == MODEL else f"optimizer.{kind}.{parameter}"


def whole_slice(kind: str, parameter: str, shape: tuple[int, ...]) -> StateSlice:
    """Return the slice that covers all of one kind of state of a parameter."""
    return StateSlice(tensor_name(kind, parameter), "float32", shape, (0,) * len(shape), shape)


def initial_state(
    inventory: Iterable[StateSlice], value: Callable[[str, tuple[int, ...]], Tensor]
) -> Iterator[tuple[StateSlice, Tensor]]:
    """Yield the state before the first step. `value` returns a parameter from its name and shape; the rest is zero."""
    prefixes = [tensor_name(kind, "") for kind in WEIGHTS]
    for tensor in inventory:
        prefix = next(filter(tensor.name.startswith, prefixes), None)
        if prefix is None:
            yield tensor, torch.zeros(tensor.shape)
        else:
            yield tensor, value(tensor.name.removeprefix(prefix), tensor.shape)


def _unlearned(kind: str) -> float:
    """Return the value that a moment has before the optimizer has seen any gradient."""
    return UNKNOWN if kind == SECOND_MOMENT else 0.0


def _counts_steps(kinds: Collection[str]) -> bool:
    """Whether an optimizer with these kinds of state has a step count, too."""
    return "exp_avg" in kinds


class NamedState:
    """Reads and writes the state of one engine by name. With several ranks, all of them must make the same calls.

    Usually the weights and moments are in DeepSpeed's optimizer, and each rank has a `Fragment` of them. The methods
    also have branches for four other situations:

    - With Muon, the momentum of a block's matrix is in `matrices`, whole on the one rank that owns it.
    - A custom optimizer has no moments, but one packed vector for each parameter in `custom`
      (`sharding.optimizers.packed_state`).
    - A *dormant* shard only applies other replicas' averages, in a run with local steps. Until `wake`, it stores no
      moments, and borrows the replicas' common weights.
    - With local steps, replicas do not share their moments, so a joiner's second moments are marked `UNKNOWN`. The next
      update estimates them from its gradient, in `complete_moments`.

    Args:
        parameters: the engine's parameters by name, in the order of the module.
        optimizer: the optimizer that DeepSpeed returned.
        config: the optimizer's settings.
        slices: what this rank holds of each parameter; all of it without tensor parallelism.
        world_size: number of ranks in the process group, the participant's local devices.
        matrices: has the optimizer state of the parameters that are in it.
        is_dormant: see `wake`. It needs one rank, whose parameters are their own master weights.
        custom: has the state of a custom optimizer.
        has_ema: whether it keeps a moving average of the weights. Call `move_ema` before the first use.
        on_write: called whenever it replaces weights that the module computes with.
    """

    def __init__(
        self,
        parameters: Mapping[str, Any],
        optimizer: Any,
        config: OptimizerConfig,
        slices: Mapping[str, ParameterSlice],
        world_size: int,
        matrices: MatrixUpdates | None = None,
        *,
        is_dormant: bool = False,
        custom: CustomUpdates | None = None,
        has_ema: bool = False,
        on_write: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_write = on_write
        self._custom = custom
        self.has_ema = has_ema
        self.is_dormant = is_dormant
        self._parameters = dict(parameters)
        self._slices = dict(slices)
        self._inner = getattr(optimizer, "optimizer", optimizer)
        self._matrices = matrices or MatrixUpdates({}, 0.0)
        self._kinds = {name: state_kinds(config, name, slice_.shape) for name, slice_ in slices.items()}
        self._beta2 = config.beta2
        self._unknown: set[str] = set()
        """Parameters whose second moment has `UNKNOWN` elements."""
        self._fragments = find_fragments(parameters, optimizer)
        own = dict.fromkeys(self._parameters, Piece())
        for name, fragment in self._fragments.items():
            own[name] = Piece.of(self._slices[name], fragment.start, fragment.start + fragment.count)
        self.layout: Layout = {name: [piece] for name, piece in own.items()}
        """The master weights that each rank has."""
        if world_size > 1:
            self.layout = gather_layout(own, world_size, next(iter(self._parameters.values())).device)
        self._partitioned = any(
            len(piece) < math.prod(self._slices[name].shape) for name, pieces in self.layout.items() for piece in pieces
        )

    def entries(self, *, moments: bool = True) -> Iterator[tuple[StateSlice, str, str]]:
        """Yield each slice of the state with its kind and the name of its parameter.

        Without `moments`, only parameters and step counts.
        """
        for name, held in self._slices.items():
            kinds = self._kinds[name]
            weights = WEIGHTS if self.has_ema else (MODEL,)
            moment_kinds = kinds if moments else ()
            step_kinds = (STEP,) if _counts_steps(kinds) else ()
            for kind in (*weights, *moment_kinds, *step_kinds):
                yield whole_slice(kind, name, () if kind == STEP else held.shape), kind, name
            if moments and self._custom is not None:
                yield whole_slice(self._custom.kind, name, self._custom.state_shape(name)), self._custom.kind, name

    def inventory(self) -> tuple[StateSlice, ...]:
        """Return the slices that `export` yields, in its order, without values."""
        return tuple(whole for whole, _, _ in self.entries())

    def holdings(self, *, moments: bool = True) -> Iterator[tuple[StateSlice, Holding]]:
        """Yield each tensor of `entries` with the way in which the ranks hold it."""
        steps = cache(self._step_count)
        for whole, kind, name in self.entries(moments=moments):
            yield whole, OwnedTensor(None, lambda: torch.tensor(steps())) if kind == STEP else self.holding(name, kind)

    def holding(self, name: str, kind: str) -> Holding:
        """Return how the ranks hold a parameter's weights or one of its moments."""
        if kind == MODEL:
            return DividedTensor(self.layout[name], partial(self.own_piece, name))
        if kind == EMA:
            return DividedTensor(self.layout[name], partial(self._own_ema, name))
        if self._custom is not None:
            return OwnedTensor(self._custom.owners[name], partial(self._custom.own_state, name))
        if name in self._matrices:
            pieces = with_owners(self.layout, {name: self._matrices.owners[name]})[name]
            return DividedTensor(pieces, lambda: self._matrices.own_momentum(name).view(-1))
        return DividedTensor(
            self.layout[name], lambda: self._fragments[name].of_master(self._optimizer_state(name)[kind])
        )

    def export(self, names: Collection[str] | None = None) -> Iterator[tuple[StateSlice, Tensor]]:
        """Yield the tensors in `names`, or all, one at a time, fp32 on the CPU. A collective call.

        The values may share the engine's memory: do not write to them, and copy them before the next update.
        """
        steps = cache(self._step_count)  # it looks at every parameter, and a mixture of experts has thousands
        for whole, kind, name in self.entries():
            if names is None or whole.name in names:
                yield whole, torch.tensor(steps()) if kind == STEP else self.full_tensor(name, kind)

    def full_tensor(self, name: str, kind: str = MODEL) -> Tensor:
        """Return one kind of state of a parameter in full, fp32 on the CPU. A collective call.

        The result may share the engine's memory. Where several ranks have parts, elements that a rank lacks are -0.0,
        whose bits are the smallest int32: the maximum over the ranks has the exact bits of all parts.
        """
        if kind not in WEIGHTS and self._custom is not None:
            return self._custom.state(name)
        if kind not in WEIGHTS and self.is_dormant:
            return torch.full(self._slices[name].shape, _unlearned(kind))
        if kind not in WEIGHTS and name in self._matrices:
            return self._matrices.momentum(name)
        return moved(self.gathered(name, kind), "cpu")

    def gathered(self, name: str, kind: str = MODEL) -> Tensor:
        """Return in full one kind of state that DeepSpeed keeps, without moving it to the CPU. A collective call."""
        if not self._partitioned:
            return self._own(name, kind)
        whole = self._own(name, kind, self._parameters[name].device)
        dist.all_reduce(whole.view(torch.int32), dist.ReduceOp.MAX)
        return whole

    @property
    def is_partitioned(self) -> bool:
        """Whether any rank lacks some of the master weights."""
        return self._partitioned

    def own_weights(self, name: str) -> Tensor:
        """Return this rank's master weights of a parameter, as `parameter_hash.Weights` asks."""
        return self._own(name, MODEL)

    def own_piece(self, name: str) -> Tensor:
        """Return the flat master weights of this rank's piece in `layout`, which must not be empty; a view."""
        fragment = self._fragments[name]
        return fragment.of_master(fragment.master)

    def _own(self, name: str, kind: str, device: torch.device | str = "cpu") -> Tensor:
        """Return a whole tensor: where it is, or, if ranks have parts, on `device` with -0.0 for what others have."""
        fragment = self._fragments.get(name)
        held = self._slices[name]
        source = None
        if fragment is not None:
            state = fragment.master if kind == MODEL else self._inner.state.get(fragment.master, {}).get(kind)
            source = fragment.of_master(state) if isinstance(state, Tensor) else torch.zeros(fragment.count)
        if not self._partitioned and source is not None:
            return source.reshape(held.shape)
        whole = torch.full(held.shape, -0.0, dtype=torch.float32, device=device)
        if fragment is not None and source is not None:
            values = held.of(whole).contiguous()
            copy_values(fragment.of_parameter(values), source)
            held.of(whole).copy_(values)
        return whole

    @torch.no_grad()
    def load(
        self, tensors: Iterable[tuple[SliceAddress, Tensor]], *, moments: bool = True, left_out: Collection[str] = ()
    ) -> float | None:
        """Replace the state by `tensors`, in any order. Each is released before the next one is requested.

        Without `moments`, they have parameters and step counts only. Returns the step count, if the state has one.
        `tensors` lack those named in `left_out`, which the caller writes through their `holdings`.

        Raises ValueError when a tensor is missing, unknown, duplicate or of another shape, and when step counts
        differ. The state is then partly replaced.
        """
        missing = {whole.name: whole for whole, _, _ in self.entries(moments=moments) if whole.name not in left_out}
        kinds = {whole.name: (kind, name) for whole, kind, name in self.entries(moments=moments)}
        self._unknown.clear()
        if self._custom is not None:
            self._custom.forget()
        steps: set[float] = set()
        for address, values in tensors:
            expected = missing.pop(address.name, None)
            if expected is None:
                raise ValueError(f"tensor {address.name!r} is not part of this stage's state, or is a duplicate.")
            if tuple(values.shape) != expected.sizes or address.offsets != expected.offsets:
                actual = f"{tuple(values.shape)} at {address.offsets}"
                wanted = f"{expected.sizes} at {expected.offsets}"
                raise ValueError(f"tensor {address.name!r} has shape {actual} instead of {wanted}.")
            kind, name = kinds[address.name]
            if kind == STEP:
                steps.add(float(values))
            else:
                self._put(name, kind, values)
        if missing:
            raise ValueError(f"the state lacks {len(missing)} tensors, the first is {next(iter(missing))!r}.")
        if len(steps) > 1:
            raise ValueError(f"the optimizer's step counts differ: {', '.join(map(str, sorted(steps)))}.")
        for count in steps:
            self.set_step_count(count)
        return next(iter(steps), None)

    def note_unknown(self, parameters: Iterable[str]) -> None:
        """Note that the second moments of these parameters have `UNKNOWN` elements, on any rank."""
        self._unknown.update(parameters)

    def set_step_count(self, count: float) -> None:
        """Set the number of updates that the optimizer has made."""
        for name in self._fragments:
            if _counts_steps(self._kinds[name]) and not self.is_dormant:
                self._optimizer_state(name)[STEP] = torch.tensor(float(count))

    @torch.no_grad()
    def forget_moments(self) -> None:
        """Set the optimizer's averages to zero, and its second moments to `UNKNOWN`."""
        if self._custom is not None:
            self._custom.forget()
            return
        self._matrices.forget()
        if self.is_dormant:
            return
        for _, kind, name in self.entries():
            if kind in (*WEIGHTS, STEP) or name in self._matrices:
                continue
            if kind == SECOND_MOMENT:
                self._unknown.add(name)
            if (fragment := self._fragments.get(name)) is not None:
                fragment.of_master(self._optimizer_state(name)[kind]).fill_(_unlearned(kind))

    def borrow_weights(self, weights: Callable[[str], Tensor]) -> None:
        """Let a dormant state compute with these tensors, instead of copies of them."""
        for name, parameter in self._parameters.items():
            parameter.data = weights(name)

    def wake(self) -> None:
        """Give a dormant state, which borrows its weights, its own weights and moments, so that it can take steps."""
        if self.is_dormant:
            self.borrow_weights(lambda name: self._parameters[name].data.clone())
            self.is_dormant = False
            self.forget_moments()

    @property
    def has_master_copy(self) -> bool:
        """Whether the module computes with rounded copies of the master weights."""
        return all(parameter.dtype != torch.float32 for parameter in self._parameters.values())

    @torch.no_grad()
    def compute_with(self, weights: Callable[[str], Tensor]) -> None:
        """Replace the weights that the module computes with. Separate master weights stay as they are."""
        for name, held in self._slices.items():
            self._put_parameter(self._parameters[name], self._fragments.get(name), held.of(weights(name)))

    @property
    def has_unknown_moments(self) -> bool:
        """Whether the next update has to call `complete_moments`. All ranks give the same answer."""
        return bool(self._unknown)

    @torch.no_grad()
    def complete_moments(self, name: str, gradient: Tensor, scale: float = 1.0) -> None:
        """Estimate what is `UNKNOWN` of a second moment from `scale` times the whole gradient.

        Call it in each update, when the step is counted and the parameter is not updated yet.
        """
        if name in self._unknown and (fragment := self._fragments.get(name)) is not None:
            state = self._optimizer_state(name)
            least = typical_square(gradient, scale)
            own = fragment.of_parameter(self._slices[name].of(gradient))
            for chunk, moment in chunks(own, fragment.of_master(state[SECOND_MOMENT])):
                fill_unknown(moment, second_moment_from(chunk * scale, self._beta2, float(state[STEP]) - 1, least))
        self._unknown.discard(name)

    @torch.no_grad()
    def load_parameters(self, value: Callable[[str, tuple[int, ...]], Tensor]) -> None:
        """Replace the parameters only. `value` returns each one in full and in fp32, from its name and shape."""
        for name, held in self._slices.items():
            if not held.is_empty:
                self._put(name, MODEL, value(name, held.shape))

    @torch.no_grad()
    def load_parameter(self, name: str, values: Tensor) -> None:
        """Replace one parameter by whole fp32 values."""
        self._put(name, MODEL, values)

    def move_ema(self, share: float) -> None:
        """Move this rank's piece of the moving average towards the weights."""
        for name in self._fragments:
            move_average(self._own_ema(name), self.own_piece(name), share)

    @torch.no_grad()
    def swap_with_ema(self) -> None:
        """Exchange the master weights and their moving average, without memory for a copy."""
        for name in self._fragments:
            for weights, average in chunks(self.own_piece(name), self._own_ema(name)):
                kept = weights.clone()
                weights.copy_(average)
                average.copy_(kept)

    @torch.no_grad()
    def replace_parameter(self, name: str, values: Tensor) -> None:
        """Replace a parameter that no optimizer updates. Like a buffer of torch, it is not averaged."""
        self._put(name, MODEL, values)
        if self.has_ema:
            self._put(name, EMA, values)

    def _own_ema(self, name: str) -> Tensor:
        return self._fragments[name].of_master(self._optimizer_state(name, EMA)[EMA])

    def _optimizer_state(self, name: str, wanted: str = "") -> dict[str, Any]:
        """Return the inner optimizer's state of a master weight; create it where it does not exist yet.

        If the EMA is `wanted`, only that is created.
        """
        master = self._fragments[name].master
        kinds = (EMA,) if wanted == EMA else self._kinds[name]
        state: dict[str, Any] = self._inner.state[master]
        for kind in kinds:
            if not isinstance(state.get(kind), Tensor):
                state[kind] = self._inner.allocate(master)
        if _counts_steps(kinds):
            state.setdefault(STEP, torch.tensor(0.0))
        return state

    def _step_count(self) -> float:
        """Return the optimizer's step count, which is the same for all parameters."""
        masters = {id(fragment.master): fragment.master for fragment in self._fragments.values()}
        return max((float(self._inner.state.get(m, {}).get(STEP, 0.0)) for m in masters.values()), default=0.0)

    def _put(self, name: str, kind: str, values: Tensor) -> None:
        """Write this rank's part of one kind of state of a parameter, given its whole values."""
        if kind not in WEIGHTS and self.is_dormant:
            return
        if kind not in WEIGHTS and self._custom is not None:
            self._custom.load(name, values)
            return
        if kind not in WEIGHTS and name in self._matrices:
            self._matrices.set_momentum(name, values)
            return
        # A real second moment is never negative, so a sign bit marks `UNKNOWN`.
        if kind == SECOND_MOMENT and values.signbit().any():
            self._unknown.add(name)
        fragment = self._fragments.get(name)
        values = self._slices[name].of(values)
        if fragment is not None:
            target = fragment.master if kind == MODEL else self._optimizer_state(name, kind)[kind]
            written = copy_values(fragment.of_master(target), fragment.of_parameter(values))
            if written.numel() == values.numel():  # so that the values cross the bus only once
                values = written
        if kind == MODEL:
            self._put_parameter(self._parameters[name], fragment, values)

    def _put_parameter(self, parameter: Any, fragment: Fragment | None, values: Tensor) -> None:
        """Write the values that the module computes with, rounded to bf16 where the model is bf16."""
        self._on_write()
        if hasattr(parameter, "ds_tensor"):  # ZeRO 3: this rank's partition of the parameter
            if fragment is not None:
                copy_values(parameter.ds_tensor.data.view(-1)[: fragment.count], fragment.of_parameter(values))
            if parameter.data.numel() != values.numel():
                return
        copy_values(parameter.data, values)
