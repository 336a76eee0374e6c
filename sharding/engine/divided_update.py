"""The update of a stage that several local ranks share.

Each rank has a contiguous part of the gradient, and needs that of its master weights. Under ZeRO 1 and 2 these are
nearly the same elements, so hardly anything travels. Muon and custom optimizers need whole parameters: each goes to
the one rank that owns it, and its result from there to the master weights.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from sharding.engine.host_copies import moved
from sharding.engine.named_state import NamedState
from sharding.engine.rank_parts import RankParts
from sharding.engine.redistribution import Read, Redistribution, gather_whole
from sharding.engine.weight_update import WeightUpdate
from sharding.optimizers.matrix_updates import MatrixUpdates
from sharding.optimizers.whole_updates import WholeUpdates
from sharding.parallel.local_ranks import LocalRanks
from sharding.parallel.pieces import with_owners


class DividedUpdate:
    """Does the work between `WeightUpdate.begin` and `end`. All ranks must make the same calls.

    Args:
        shapes: of the trained parameters.
        parts: of the flat gradient.
        named: has the master weights.
        updater: writes to them.
        matrices: computes Muon's updates.
        custom: a custom optimizer, which steps all parameters.
        ranks: the local ranks.
        device: that they send from.
        is_partitioned: whether ZeRO divides the master weights among the copies.
    """

    def __init__(
        self,
        shapes: Mapping[str, tuple[int, ...]],
        parts: RankParts,
        named: NamedState,
        updater: WeightUpdate,
        matrices: MatrixUpdates,
        custom: WholeUpdates | None,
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
        self._gradients_to_masters = Redistribution(
            gradients, {name: masters[name] for name in self._elementwise}, ranks.rank, device
        )
        self._gradients_to_owners = Redistribution(gradients, self._owned, ranks.rank, device)
        self._weights_to_owners = Redistribution(masters, {} if custom is None else self._owned, ranks.rank, device)
        self._results_to_masters = Redistribution(
            self._owned, {name: masters[name] for name in self._owned}, ranks.rank, device
        )

    def step(self, flat: Tensor, factor: float, lr: float) -> None:
        """Update with `factor` times a flat gradient, of which `flat` is this rank's part."""

        def gradient(name: str) -> Tensor:
            here, _ = self._parts.common(name)
            return flat[here]

        if self._custom is not None:
            self._step_custom(self._custom, gradient, factor, lr)
            return
        self._step_elementwise(gradient, factor)
        for name, values in self._gradients_to_owners.run(gradient):
            self._matrices.take(name, moved(values, self._device).view(self._shapes[name]) * factor)
        updates = self._matrices.own_updates()
        for name, values in self._results(lambda name: updates[name].view(-1)):
            self._updater.update_own(name, values)

    def _step_elementwise(self, gradient: Read, factor: float) -> None:
        if not self._is_replicated and not self._named.has_unknown_moments:
            for name, values in self._gradients_to_masters.run(gradient):
                self._updater.update_own(name, values, factor)
            return
        for name, values in gather_whole(self._elementwise, gradient, self._rank, self._device):
            whole = values.view(self._shapes[name])
            self._named.complete_moments(name, whole, factor)
            self._updater.update(name, whole, factor)

    def _step_custom(self, custom: WholeUpdates, gradient: Read, factor: float, lr: float) -> None:
        weights = {}
        gradients = {}
        for name, values in self._weights_to_owners.run(self._named.own_piece):
            weights[name] = values.to(custom.device, copy=True).view(self._shapes[name])
        for name, values in self._gradients_to_owners.run(gradient):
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
