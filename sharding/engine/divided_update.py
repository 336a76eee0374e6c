"""The update of a stage that several local ranks share.

The *master weights* are the fp32 copy that the optimizer updates, and ZeRO may divide them among the ranks.
`StageUpdates.step` calls this file to bring each element of the gradient to the rank that has its master weight.

Each rank has a contiguous part of the gradient, and needs that of its master weights. Under ZeRO 1 and 2 these are
nearly the same elements, so hardly anything travels. The same holds for a gradient that is still in slices.
Muon and custom optimizers need whole parameters: each goes to the one rank that owns it, and its result from there to
the master weights.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from sharding.engine.accumulator import flat_part
from sharding.engine.host_copies import moved
from sharding.engine.named_state import NamedState
from sharding.engine.rank_parts import RankParts
from sharding.engine.redistribution import Read, Redistribution, gather_whole
from sharding.engine.slice_sums import SlicedGradient
from sharding.engine.weight_update import WeightUpdate
from sharding.optimizers.custom_updates import CustomUpdates
from sharding.optimizers.matrix_updates import MatrixUpdates
from sharding.parallel.local_ranks import LocalRanks
from sharding.parallel.pieces import Layout, with_owners


class _Routes(NamedTuple):
    """How the ranks' pieces of a gradient reach the ranks that need them."""

    to_masters: Redistribution
    to_owners: Redistribution


class DividedUpdate:
    """Does the work between `WeightUpdate.begin` and `end`. All ranks must make the same calls.

    `step` routes the gradient in one of these ways:

        AdamW, SGD         gradient → ranks with the master weights, which update them
        Muon's matrices    gradient → owner, which computes the update → ranks with the master weights
        custom optimizer   gradient and weights → owner, which takes the step → ranks with the master weights

    *Copies* are the ranks that hold the same slices. If ZeRO does not divide the master weights among the copies,
    broadcasts to all ranks replace the last arrow. AdamW's gradients are also broadcast while second moments are
    unknown, because their estimate needs a whole gradient (`NamedState.complete_moments`).

    Args:
        shapes: the full shapes of the trained parameters.
        parts: how the ranks divide the flat gradient.
        named: has the master weights.
        updater: writes to the master weights.
        matrices: computes Muon's updates.
        custom: a custom optimizer, which steps all parameters.
        ranks: the local ranks.
        device: the device that the ranks send from.
        is_partitioned: whether ZeRO divides the master weights among the copies.
    """

    def __init__(
        self,
        shapes: Mapping[str, tuple[int, ...]],
        parts: RankParts,
        named: NamedState,
        updater: WeightUpdate,
        matrices: MatrixUpdates,
        custom: CustomUpdates | None,
        ranks: LocalRanks,
        device: str,
        *,
        is_partitioned: bool,
    ) -> None:
        self._shapes = shapes
        self._parts = parts
        self._named = named
        self._updater = updater
        self._matrices = matrices
        self._custom = custom
        self._rank = ranks.rank
        self._device = device
        masters = named.layout
        gradients = parts.layout(shapes)
        self._owned = with_owners(gradients, matrices.owners if custom is None else custom.owners)
        self._elementwise = {name: pieces for name, pieces in gradients.items() if name not in self._owned}
        """The gradients of the parameters that have no owner."""
        self._is_replicated = ranks.copies.size > 1 and not is_partitioned
        """Whether the copies have the same master weights, so that broadcasts serve them best."""
        self._from_parts = self._routes(gradients)
        self._from_slices: _Routes | None = None
        self._weights_to_owners = Redistribution(masters, {} if custom is None else self._owned, ranks.rank, device)
        self._results_to_masters = Redistribution(
            self._owned, {name: masters[name] for name in self._owned}, ranks.rank, device
        )

    def _routes(self, gradients: Layout) -> _Routes:
        masters = self._named.layout
        return _Routes(
            Redistribution(gradients, {name: masters[name] for name in self._elementwise}, self._rank, self._device),
            Redistribution(gradients, self._owned, self._rank, self._device),
        )

    def step(self, gradient: Tensor | SlicedGradient, factor: float, lr: float) -> None:
        """Update with `factor` times a gradient, given this rank's part of the flat vector or its slices."""
        # Every rank needs whole gradients if it has all master weights, or has to estimate unknown second moments.
        gathers = self._is_replicated or self._named.has_unknown_moments
        read: Read
        if isinstance(gradient, SlicedGradient) and not gathers:
            routes = self._from_slices = self._from_slices or self._routes(gradient.sums.layout)
            read = gradient.pieces.__getitem__
        else:
            routes = self._from_parts
            read = partial(self._piece, flat_part(gradient))
        if self._custom is not None:
            self._step_custom(self._custom, routes.to_owners.run(read), factor, lr)
            return
        if gathers:
            self._step_gathered(read, factor)
        else:
            for name, values in routes.to_masters.run(read):
                self._updater.update_own(name, values, factor)
        # Muon: each owner computes the updates of its matrices, which then go to the ranks with the master weights.
        for name, values in routes.to_owners.run(read):
            self._matrices.take(name, moved(values, self._device).view(self._shapes[name]) * factor)
        updates = self._matrices.own_updates()
        for name, values in self._results(lambda name: updates[name].view(-1)):
            self._updater.update_own(name, values)

    def _piece(self, flat: Tensor, name: str) -> Tensor:
        here, _ = self._parts.common(name)
        return flat[here]

    def _step_gathered(self, gradient: Read, factor: float) -> None:
        """Give every rank the whole gradient of each parameter without an owner, and update with it."""
        for name, values in gather_whole(self._elementwise, gradient, self._rank, self._device):
            whole = values.view(self._shapes[name])
            self._named.complete_moments(name, whole, factor)
            self._updater.update(name, whole, factor)

    def _step_custom(
        self, custom: CustomUpdates, own_gradients: Iterator[tuple[str, Tensor]], factor: float, lr: float
    ) -> None:
        """Bring weights and gradients to their owners, run the custom optimizer there, and send the results back."""
        weights = {}
        gradients = {}
        for name, values in self._weights_to_owners.run(self._named.own_piece):
            weights[name] = values.to(custom.device, copy=True).view(self._shapes[name])
        for name, values in own_gradients:
            gradients[name] = moved(values, custom.device).view(self._shapes[name]) * factor
        nothing = torch.empty(0)  # the optimizer does not read what other ranks own
        custom.step(lambda name: weights.pop(name, nothing), lambda name: gradients.pop(name, nothing), lr)
        for name, values in self._results(lambda name: custom.own_result(name).reshape(-1)):
            self._updater.replace_own(name, values)

    def _results(self, read: Read) -> Iterator[tuple[str, Tensor]]:
        """Yield the elements of the owners' results for which this rank has master weights."""
        if not self._is_replicated:
            yield from self._results_to_masters.run(read)
            return
        for name, values in gather_whole(self._owned, read, self._rank, self._device):
            yield name, self._updater.own_elements(name, values.view(self._shapes[name]))
