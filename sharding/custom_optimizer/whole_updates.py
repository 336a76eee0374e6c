"""A custom optimizer in a shard. It gets whole fp32 parameters, however the local ranks partition the stage.

As with Muon's matrices, each parameter belongs to one rank, which keeps its state, steps it and sends it to the others.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn

from sharding.custom_optimizer.global_seeds import seed_from, seeded_globally
from sharding.custom_optimizer.optimizer import CustomOptimizer
from sharding.optimizers.groups import set_learning_rate
from sharding.optimizers.optimizer_state import OptimizerState, Saved, check_saved
from sharding.optimizers.packed_state import TEXT_ROOM, pack, unpack
from sharding.parallel.local_ranks import LocalRanks
from sharding.parts import PartError

CALLS_PART = "optimizer"
"""An exception whose traceback passes through this module is blamed on the user's optimizer."""
log = logging.getLogger("tessera.shards")


class WholeUpdates:
    """Steps a custom optimizer, and has its state as one vector a parameter. All local ranks must make the same calls.

    Args:
        custom: the optimizer. It is made in its first step, which a holder's inner one may never take.
        shapes: of the trained parameters, by name.
        equal_bits: whether all replicas take the same steps, and so must get the same bits.
        device: where the optimizer computes and keeps its state.
        ranks: the local ranks.
        sends_from: the device that several ranks send from.
        must_save: whether a state that cannot be packed is an error, even if replicas need not agree on it.
    """

    def __init__(
        self,
        custom: CustomOptimizer,
        shapes: Mapping[str, Sequence[int]],
        *,
        equal_bits: bool,
        device: str = "cpu",
        ranks: LocalRanks | None = None,
        sends_from: str = "cpu",
        must_save: bool = False,
    ) -> None:
        self.kind = custom.state_kind
        self.names = tuple(shapes)
        self._custom = custom
        self._shapes = {name: tuple(shape) for name, shape in shapes.items()}
        self._equal_bits = equal_bits
        self._must_save = must_save or equal_bits
        self._device = device
        self._ranks = ranks or LocalRanks()
        self._sends_from = sends_from
        self._rank_of = _share(self._shapes, self._ranks.world_size)
        self._parameters: dict[str, nn.Parameter] = {}
        self._optimizer: torch.optim.Optimizer | None = None
        self._reader: OptimizerState | None = None
        self._states: dict[str, Saved] = {}
        """Those that wait for the first step, or that were read since the last one."""
        self._has_warned = False

    @property
    def owners(self) -> Mapping[str, int]:
        """The rank that steps each parameter."""
        return self._rank_of

    @property
    def device(self) -> str:
        """The device on which the optimizer computes."""
        return self._device

    @torch.no_grad()
    def step(self, weights: Callable[[str], Tensor], gradient: Callable[[str], Tensor], lr: float) -> None:
        """Take a step, whose result `updated` has. Both functions return whole tensors, and may be collective calls.

        The optimizer may write to both, and keep the gradient.
        """
        for name in self._shapes:
            values = weights(name)
            given = gradient(name)
            if self._is_own(name):
                parameter = self._parameters.setdefault(name, nn.Parameter(torch.empty(0, device=self._device)))
                parameter.data = values.to(self._device)
                parameter.grad = given.to(self._device)
        if not self._parameters:
            return
        optimizer = self._optimizer or self._begin()
        self._states = {}
        set_learning_rate(optimizer, lr)
        if self._equal_bits:
            optimizer.step()
        else:
            first = next(iter(self._parameters.values()))
            assert first.grad is not None
            with seeded_globally(seed_from(first, first.grad)):
                optimizer.step()
        for parameter in self._parameters.values():
            parameter.grad = None

    def updated(self, name: str) -> Tensor:
        """Return a whole parameter after the last step. A collective call."""
        own = self.own_result(name) if self._is_own(name) else None
        return self._from_its_rank(name, own, self._shapes[name])

    def own_result(self, name: str) -> Tensor:
        """Return one of this rank's parameters after the last step, without sending it."""
        return self._parameters[name].data

    def evaluation_weights(self, name: str, weights: Tensor) -> Tensor:
        """Return what the optimizer's `eval()` makes of a whole parameter, and change nothing. A collective call."""
        own = None
        if self._is_own(name):
            saved = self._saved(name)
            own = weights.to(self._device, copy=saved is None)
            if saved is not None:
                own = self._custom.evaluation_weights(name, own, saved)
        return self._from_its_rank(name, own, self._shapes[name])

    def _begin(self) -> torch.optim.Optimizer:
        optimizer = self._custom.build(self._parameters.items(), equal_bits=self._equal_bits)
        self._optimizer = optimizer
        self._reader = OptimizerState(optimizer, self._parameters, self._custom.choice(equal_bits=self._equal_bits))
        while self._states:
            self._reader.load(*self._states.popitem())
        return optimizer

    def forget(self) -> None:
        """Let the optimizer begin anew."""
        self._optimizer = None
        self._parameters = {}
        self._reader = None
        self._states = {}

    # The state

    def state_shape(self, name: str) -> tuple[int]:
        """Return the shape of the vector with a parameter's state."""
        return (TEXT_ROOM + self._custom.state_size(name, self._shapes[name]),)

    def state(self, name: str) -> Tensor:
        """Return a parameter's optimizer state as one vector, on the CPU. A collective call.

        A state that cannot be packed is left out with a warning. Raises PartError instead if replicas must agree on it.
        """
        own = self.own_state(name) if self._is_own(name) else None
        return self._from_its_rank(name, own, self.state_shape(name)).cpu()

    def own_state(self, name: str) -> Tensor:
        """Return the state vector of one of this rank's parameters, without sending it."""
        (length,) = self.state_shape(name)
        saved = self._saved(name)
        if saved is None:
            return torch.zeros(length)
        try:
            return pack(saved, length)
        except (OverflowError, TypeError) as error:
            remedy = " Give it a method `state_size`." if isinstance(error, OverflowError) else ""
            problem = f"The {self._custom} cannot be saved for {name}: {error}.{remedy}"
        if self._must_save:
            raise PartError(problem)
        if not self._has_warned:
            log.warning("%s A resumed run will begin without that state.", problem)
        self._has_warned = True
        return torch.zeros(length)

    def _saved(self, name: str) -> Saved | None:
        if self._reader is not None and not self._states:
            self._states = self._reader.read()
        return self._states.get(name)

    def load(self, name: str, vector: Tensor) -> None:
        """Take a parameter's state, after `forget`. Raises ValueError if it is malformed."""
        unpacked = unpack(vector)
        if unpacked is None:
            return
        saved = check_saved(unpacked)
        if self._is_own(name):
            self._states[name] = saved

    def _is_own(self, name: str) -> bool:
        return self._rank_of[name] == self._ranks.rank

    def _from_its_rank(self, name: str, own: Tensor | None, shape: tuple[int, ...]) -> Tensor:
        if own is not None and self._ranks.world_size == 1:
            return own
        values = torch.empty(shape, device=self._sends_from) if own is None else own.to(self._sends_from).contiguous()
        dist.broadcast(values, self._rank_of[name])
        return values


def _share(shapes: Mapping[str, tuple[int, ...]], ranks: int) -> dict[str, int]:
    """Return the rank of each parameter: the largest come first, each to the rank that has the fewest elements."""
    elements = [0] * ranks
    rank_of = dict[str, int]()
    for name in sorted(shapes, key=lambda name: (-math.prod(shapes[name]), name)):
        rank = elements.index(min(elements))
        rank_of[name] = rank
        elements[rank] += math.prod(shapes[name])
    return rank_of
