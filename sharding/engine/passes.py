"""The parts of a pass through a stage that training, validation, calibration and checks have in common.

Legend: B batch, T tokens, D channels at a boundary.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from sharding.codecs.base import Array, Arrays, Codec, Known
from sharding.codecs.shared_memory import share_memory
from sharding.engine.host_stash import HostStash
from sharding.engine.stage_codecs import StageCodecs
from sharding.finite import FiniteGuard
from sharding.measurement.stopwatch import Activity, Stopwatch
from sharding.model.dropout import AdapterDropout
from sharding.model.interface import NO_CONTEXT, PassContext, StageModule
from sharding.model.preference import PreferenceLoss
from sharding.parallel.weight_gradients import WeightGradients
from sharding.plan.codec_steps import Coding
from sharding.plan.pairs import PassId
from sharding.plan.partition import StageSpec


@dataclass(frozen=True)
class StageInput:
    """A microbatch as a stage has received it."""

    x: Tensor
    """Token ids on the first stage, and else the decoded activation."""
    message: Arrays
    known: Known
    context: PassContext = NO_CONTEXT
    id: PassId | None = None


@dataclass(frozen=True)
class Microbatch:
    """What a stage keeps of a microbatch until its backward pass."""

    x: Tensor
    y: Tensor
    known: Known
    received: Arrays
    """The message with `x`."""
    sent: Arrays = ()
    """The message with `y`."""
    context: PassContext = NO_CONTEXT
    id: PassId | None = None
    on_host: tuple[Tensor, ...] = ()
    """The values of `x` and `y`, while these wait outside the GPU."""


class StagePasses:
    """Decodes what a stage receives, and calls its module. It counts nothing and keeps nothing."""

    def __init__(
        self,
        module: StageModule,
        stage: StageSpec,
        codecs: StageCodecs,
        weights: WeightGradients,
        device: str,
        stopwatch: Stopwatch,
        dropout: AdapterDropout,
        preference: PreferenceLoss | None,
        first_row: int,
        world_size: int = 1,
    ) -> None:
        self._module = module
        self._stage = stage
        self._weights = weights
        self.codecs = codecs
        self.device = device
        self.stopwatch = stopwatch
        # Data parallel ranks divide each microbatch; this one has the rows from `first_row` on.
        self._dropout = dropout
        self._preference = preference
        self.first_row = first_row
        self._stash = HostStash(module, device)
        self.guard = FiniteGuard(self._on_all_ranks if world_size > 1 else bool)
        self.arriving: Callable[[Tensor, Codec | None, bool], None] = lambda x, codec, is_gradient: None
        """A function that is shown each tensor that arrives, with the codec that has decoded it. Token ids have
        none."""
        self.leaving: Callable[[Tensor, bool], Tensor] = lambda x_BTD, is_gradient: x_BTD
        """Returns what is sent in the place of an activation or a gradient."""

    def receive(
        self, x: Array | Arrays, labels_BT: Array | None, coding: Coding, id: PassId | None = None
    ) -> StageInput:
        """Decode the message with the stage's input. A pass without an `id` has neither dropout nor pairs."""
        message = x if isinstance(x, tuple) else (x,)
        known = self.codecs.known(labels_BT)
        codec = None if self._stage.embedding else self.codecs.before.using(coding).forward
        if codec is None:
            x_in = self._tokens(message[0])
        else:
            with self.stopwatch.during(Activity.CODEC):
                x_in = codec.decode(message, self.device, known).requires_grad_(True)
            self.test_input(x_in)
        self.arriving(x_in, codec, False)
        return StageInput(x_in, message, known, self._module.context_of(labels_BT, self.device), id)

    def test_input(self, x_BTD: Tensor) -> None:
        """Test a decoded activation or gradient; see `FiniteGuard`. A collective call."""
        self.guard.test_input(partial(_has_finite_norm, x_BTD))

    def tested(self, x_BTD: Tensor) -> Tensor:
        """Test and return a result. That comes before the codec, which may drop the channel or round the value."""
        self.guard.test_result(partial(_has_finite_norm, x_BTD))
        return x_BTD

    def _on_all_ranks(self, holds: bool) -> bool:
        failures = torch.tensor(float(not holds), device=self.device)
        dist.all_reduce(failures)
        return not failures.item()

    def output(self, given: StageInput | Microbatch, *, keep: bool) -> Tensor:
        """Return the activation for the next stage. With `keep`, a backward pass can follow."""
        with self._stash.during_forward() if keep else torch.no_grad():
            return self._call(given)

    def put_aside(self, microbatch: Microbatch) -> Microbatch:
        """Return a microbatch in the form in which it waits for its gradient; see `HostStash`."""
        return replace(microbatch, on_host=self._stash.put_aside(microbatch.x, microbatch.y))

    def bring_back(self, microbatch: Microbatch) -> None:
        """Make a microbatch that has waited ready for its backward pass."""
        self._stash.bring_back(microbatch.on_host, microbatch.x, microbatch.y)

    def loss(self, given: StageInput, labels_BT: Array) -> Tensor:
        """Return the mean loss over this rank's tokens, or over its pairs, on the last stage."""
        with self._stash.during_loss():
            if self._preference is None or given.id is None:
                return self._call(given, labels_BT)
            return self._call(given, labels_BT, partial(self._preference, given.id, self.first_row))

    def scores(self, given: StageInput, labels_BT: Array) -> Tensor:
        """Return the sum of the log-probabilities of each sequence's counted tokens, on the last stage."""
        with torch.no_grad():
            return self._call(given, labels_BT, lambda scores_B: scores_B)

    def _call(
        self,
        given: StageInput | Microbatch,
        labels_BT: Array | None = None,
        objective: Callable[[Tensor], Tensor] | None = None,
    ) -> Tensor:
        labels = None if labels_BT is None else self._tokens(labels_BT)
        forward = partial(self._module, given.x, None, labels, given.context, objective)
        id = given.id if given.id is not None and given.id.trains and not given.context.is_distilled else None
        return self._dropout.run(forward, id, range(self.first_row, self.first_row + len(given.x)), given.x.shape[1])

    def input_gradient(self, product: Tensor, x_BTD: Tensor) -> Tensor:
        """Return the gradient of the sum of `product` for the stage's input. No weight gets a gradient."""
        with self._weights.recording(None):
            return torch.autograd.grad(product.sum(), x_BTD)[0]

    def _tokens(self, tokens_BT: Array) -> Tensor:
        return share_memory(tokens_BT).to(self.device, torch.int64)


def _has_finite_norm(x: Tensor) -> bool:
    """The norm takes one reduction, and also finds values so large that a codec or the next layer would overflow."""
    return bool(torch.linalg.vector_norm(x.detach(), dtype=torch.float32).isfinite())
