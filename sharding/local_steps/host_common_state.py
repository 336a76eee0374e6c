"""What the replicas of a stage have in common while they take local steps (DiLoCo): start weights and outer state.

Both are in the host's memory, and divided among the local ranks: weights and Nesterov's momentum as the flat gradient
is, a custom optimizer's state by parameter. Hashes, snapshots and joiners get them in the place of the weights and
moments that the engine trains, also in the middle of a round.

A card that has the master weights computes the difference and Nesterov's step. The state is pinned for that, and
crosses the bus in pieces, so the card keeps none of it and the processor copies none.
"""

from __future__ import annotations

import mmap
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial

import numpy as np
import torch
from torch import Tensor

from sharding.accelerators import accelerator
from sharding.anonymous_files import can_open_anonymous_files
from sharding.config import AveragingConfig
from sharding.engine.host_copies import copy_values, moved
from sharding.engine.named_state import (
    EMA,
    MODEL,
    STEP,
    DividedTensor,
    Holding,
    NamedState,
    OwnedTensor,
    SliceAddress,
    StateSlice,
    whole_slice,
)
from sharding.engine.rank_parts import RankParts
from sharding.engine.redistribution import Redistribution
from sharding.engine.shared_values import SharedValues
from sharding.optimizers.custom_updates import CustomUpdates
from sharding.optimizers.ema import move_average
from sharding.optimizers.outer import custom_outer_step, outer_step
from sharding.optimizers.reproducible import CHUNK
from sharding.parallel.pieces import Layout
from sharding.plan.rounds import outer_rule

OUTER_MOMENTUM = "outer_momentum"


def _zeros_in_own_pages(length: int) -> Tensor:
    return torch.from_numpy(np.frombuffer(mmap.mmap(-1, 4 * length, flags=mmap.MAP_PRIVATE), np.float32))


def _cut(here: slice, there: slice, size: int) -> Iterator[tuple[slice, slice]]:
    """Yield the corresponding pieces of two equally long ranges."""
    length = here.stop - here.start
    for first in range(0, length, size):
        stop = min(length, first + size)
        yield slice(here.start + first, here.start + stop), slice(there.start + first, there.start + stop)


class HostCommonState:
    """The start weights and the outer optimizer's state, which the replicas of a stage have in common.

    With several ranks, all of them must make the same calls.

    Args:
        own: the weights and the inner optimizer's state of this replica. It begins without moments.
        shapes: of the trained parameters, with which the flat gradient begins.
        parts: of the flat gradient.
        device: that the ranks send from.
        shares: whether other processes should be able to read the state.
        custom: a custom outer optimizer, which steps on the CPU.
        on_card: whether `device` has the master weights, and computes with the bits of a CPU.
        has_ema: whether it keeps a moving average of the start weights.
    """

    def __init__(
        self,
        own: NamedState,
        shapes: Mapping[str, tuple[int, ...]],
        parts: RankParts,
        device: str,
        *,
        shares: bool = False,
        custom: CustomUpdates | None = None,
        on_card: bool = False,
        has_ema: bool = False,
    ) -> None:
        self._custom = custom
        self._outer_kind = OUTER_MOMENTUM if custom is None else custom.kind
        self._own = own
        self._shapes = dict(shapes)
        self._parts = parts
        self._device = device
        self.layout: Layout = parts.layout(shapes)
        """The start weights that each rank has."""
        self._masters_to_parts = Redistribution(own.layout, self.layout, parts.rank, device)
        length = sum(here.stop - here.start for here, _ in map(parts.common, shapes))
        kinds = [MODEL, *[OUTER_MOMENTUM] * (custom is None), *[EMA] * has_ema]
        size = len(kinds) * length
        self.shared = SharedValues(size) if shares and can_open_anonymous_files() and not parts.is_divided else None
        pins = on_card and size > 0
        if self.shared is not None:
            both = self.shared.values
        else:
            both = _zeros_in_own_pages(size) if pins else torch.zeros(size)
        unpin = accelerator(device).pin_in_place(both) if pins else None
        if unpin is not None:
            weakref.finalize(self, unpin).atexit = False
        self._is_pinned = unpin is not None
        """Without that, copying the state to the card and back would take the processor longer than the step."""
        self._vectors: dict[str, Tensor] = dict(zip(kinds, both.view(len(kinds), length), strict=True))
        """This rank's part of each kind of state that is divided as the flat gradient is."""
        self._start = self._vectors[MODEL]
        self._velocity = self._vectors.get(OUTER_MOMENTUM, both[:0])
        self._updates = 0.0
        """The updates of the run, before this round: the optimizer's step count in a state, whoever writes it."""
        self._take_own_weights()
        self.move_ema(1.0)
        if own.is_dormant:
            self.restore()
        own.forget_moments()

    def write_difference(self, flat: Tensor, share: float) -> None:
        """Write `share` times (start weights - own weights) into this rank's part of a flat gradient, on its device."""
        for here, weights in self._own_weights_of_part():
            if flat.is_cpu:
                torch.sub(self._start[here], moved(weights, "cpu"), out=flat[here])
            else:
                flat[here].copy_(self._start[here], non_blocking=self._is_pinned)
                flat[here].sub_(weights)
            flat[here].mul_(share)

    def _own_weights_of_part(self) -> Iterator[tuple[slice, Tensor]]:
        """Yield the places in this rank's part, with the replica's master weights for them. A collective call."""
        for name, weights in self._masters_to_parts.run(self._own.own_piece):
            yield self._parts.common(name)[0], weights

    def end_round(self, average: Tensor, averaging: AveragingConfig, length: int, updates: int) -> None:
        """Take the outer step with this rank's part of the average; the run then has had this many `updates`."""
        if self._custom is None:
            self.step(average, *outer_rule(averaging, length), updates)
            return
        results = custom_outer_step(self._custom, self.weights, partial(self._whole, average), averaging, length)
        for name, result in results:
            self._keep(self._start, name, result)
        self._updates = float(updates)
        self.restore()

    def step(self, average: Tensor, lr: float, momentum: float, updates: int) -> None:
        """Take the outer step with Nesterov's momentum. The run then has had this many `updates`."""
        self._updates = float(updates)
        if self._is_pinned:
            self._step_on_card(average, lr, momentum)
            return
        outer_step(self._start, self._velocity, average[: len(self._start)], lr, momentum)
        self.restore()

    def _step_on_card(self, average: Tensor, lr: float, momentum: float) -> None:
        """A single rank steps in the place of its master weights, so that they need not cross the bus again."""
        in_place = not self._parts.is_divided and not self._own.is_partitioned
        for name in self._shapes:
            here, there = self._parts.common(name)
            for piece, of_parameter in _cut(here, there, CHUNK["cuda"]):
                moved_by = moved(average[piece], self._device)
                weights = self._own.gathered(name).view(-1)[of_parameter] if in_place else torch.empty_like(moved_by)
                weights.copy_(self._start[piece], non_blocking=True)
                velocity = self._velocity[piece].to(self._device, non_blocking=True)
                outer_step(weights, velocity, moved_by, lr, momentum)
                self._start[piece].copy_(weights, non_blocking=True)
                self._velocity[piece].copy_(velocity, non_blocking=True)
        accelerator(self._device).synchronize()
        if in_place:
            self._own.load_parameters(lambda name, _: self._own.gathered(name))
        else:
            self.restore()

    def move_ema(self, share: float) -> None:
        """Move the moving average, if there is one, towards the start weights."""
        if EMA in self._vectors:
            move_average(self._vectors[EMA], self._start, share)

    def ema(self, name: str) -> Tensor:
        """Return the moving average of a parameter, on the CPU. Do not write to it."""
        return self._whole(self._vectors[EMA], name)

    def restore(self) -> None:
        """Give the replica the start weights."""
        if self._own.is_dormant:
            self._own.borrow_weights(self.weights)
        else:
            for name, weights in self._parts.all_gather(self._start, self._shapes, self._device):
                self._own.load_parameter(name, weights)

    def replace_weights(self, name: str, weights: Tensor) -> None:
        """Replace a whole parameter between two rounds: here, in the moving average and in the replica."""
        self._keep(self._start, name, weights)
        if EMA in self._vectors:
            self._keep(self._vectors[EMA], name, weights)
        if self._own.is_dormant:
            self.restore()
        else:
            self._own.load_parameter(name, weights)

    def weights(self, name: str) -> Tensor:
        """Return the start weights of a parameter, on the CPU. Do not write to them."""
        return self._whole(self._start, name)

    @property
    def is_partitioned(self) -> bool:
        """Whether each rank has a part of the start weights only."""
        return self._parts.is_divided

    def own_weights(self, name: str) -> Tensor:
        """Return this rank's start weights of a parameter, as `parameter_hash.Weights` asks."""
        here, there = self._parts.common(name)
        if not self.is_partitioned:
            return self._start[here]
        whole = torch.full(self._shapes[name], -0.0).view(-1)
        whole[there] = self._start[here]
        return whole

    def own_piece(self, name: str) -> Tensor:
        """Return the flat start weights of this rank's piece in `layout`; a view."""
        return self._start[self._parts.common(name)[0]]

    def _whole(self, part: Tensor, name: str) -> Tensor:
        return moved(self._parts.whole(part, name, self._device), "cpu")

    def _take_own_weights(self) -> None:
        for here, weights in self._own_weights_of_part():
            copy_values(self._start[here], weights)

    def _keep(self, part: Tensor, name: str, whole: Tensor) -> None:
        here, there = self._parts.common(name)
        part[here] = whole.reshape(-1)[there]

    # By tensor name, as in `NamedState`. With `moments`, those of this replica's inner optimizer are a part of it.

    def _entries(self, moments: bool) -> Iterator[tuple[StateSlice, str, str]]:
        for one, kind, name in self._own.entries(moments=moments):
            yield one, kind, name
            if kind == MODEL and EMA in self._vectors:
                yield whole_slice(EMA, name, self._shapes[name]), EMA, name
            if kind == MODEL:
                yield whole_slice(self._outer_kind, name, self._outer_shape(name)), self._outer_kind, name

    def _outer_shape(self, name: str) -> tuple[int, ...]:
        return self._shapes[name] if self._custom is None else self._custom.state_shape(name)

    def inventory(self, *, moments: bool) -> tuple[StateSlice, ...]:
        """Return the slices that `export` yields, in its order, without values."""
        return tuple(one for one, _, _ in self._entries(moments))

    def holdings(self, *, moments: bool) -> Iterator[tuple[StateSlice, Holding]]:
        """Yield each tensor of the inventory with the way in which the ranks hold it."""
        parts = self._vectors
        for one, kind, name in self._entries(moments):
            if kind in parts:
                here, _ = self._parts.common(name)
                yield one, DividedTensor(self.layout[name], partial(parts[kind].__getitem__, here))
            elif self._custom is not None and kind == self._custom.kind:
                yield one, OwnedTensor(self._custom.owners[name], partial(self._custom.own_state, name))
            elif kind == STEP:
                yield one, OwnedTensor(None, partial(torch.tensor, self._updates))
            else:
                yield one, self._own.holding(name, kind)

    def export(self, names: Collection[str] | None, *, moments: bool) -> Iterator[tuple[StateSlice, Tensor]]:
        """Yield the tensors in `names`, or all. Do not write to them, and copy them before they change."""
        parts = self._vectors
        for one, kind, name in self._entries(moments):
            if names is not None and one.name not in names:
                continue
            if kind in parts:
                yield one, self._whole(parts[kind], name)
            elif self._custom is not None and kind == self._custom.kind:
                yield one, self._custom.state(name)
            else:
                yield one, torch.tensor(self._updates) if kind == STEP else self._own.full_tensor(name, kind)

    def load(self, tensors: Iterable[tuple[SliceAddress, Tensor]], *, moments: bool) -> None:
        """Replace the state, and the replica's own by it. Raises ValueError like `NamedState.load`."""
        self.load_values(tensors, moments=moments)
        self._take_own_weights()

    def load_values(
        self, tensors: Iterable[tuple[SliceAddress, Tensor]], *, moments: bool, left_out: Collection[str] = ()
    ) -> None:
        """Replace the state without a collective call, and without the start weights; see `NamedState.load`."""
        kinds = {self._outer_kind, *self._vectors} - {MODEL}
        missing = {
            one.name: (one, kind, name)
            for one, kind, name in self._entries(moments)
            if kind in kinds and one.name not in left_out
        }
        if self._custom is not None:
            self._custom.forget()

        def others() -> Iterator[tuple[SliceAddress, Tensor]]:
            for address, values in tensors:
                if address.name not in missing:
                    yield address, values
                    continue
                expected, kind, name = missing.pop(address.name)
                if tuple(values.shape) != expected.shape:
                    raise ValueError(f"tensor {address.name!r} has shape {tuple(values.shape)}, which does not fit.")
                if kind in self._vectors:
                    self._keep(self._vectors[kind], name, values)
                elif self._custom is not None:
                    self._custom.load(name, values)

        count = self._own.load(others(), moments=moments, left_out=left_out)
        if missing:
            raise ValueError(f"the state lacks {len(missing)} tensors, the first is {next(iter(missing))!r}.")
        if not moments or count == 0:  # the zeros of an optimizer that is new in this run are no moments either
            self._own.forget_moments()
        self._updates = count or 0.0
