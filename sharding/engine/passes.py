"""The parts of a pass through a stage that training, validation, calibration and checks have in common.

Legend: B batch, T tokens, D channels at a boundary.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from sharding.codecs.base import Array, Arrays, Codec, Known
from sharding.codecs.shared_memory import share_memory
from sharding.engine.host_stash import HostStash
from sharding.engine.stage_codecs import StageCodecs
from sharding.measurement.stopwatch import Activity, Stopwatch
from sharding.model.interface import NO_CONTEXT, PassContext, StageModule
from sharding.parallel.weight_gradients import WeightGradients
from sharding.plan.codec_steps import Coding
from sharding.plan.partition import StageSpec


@dataclass(frozen=True)
class StageInput:
    """A microbatch as a stage has received it."""

    x: Tensor
    """Token ids on the first stage, and else the decoded activation."""
    message: Arrays
    known: Known
    context: PassContext = NO_CONTEXT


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
    ) -> None:
        self._module, self._stage, self._weights = module, stage, weights
        self.codecs, self.device, self.stopwatch = codecs, device, stopwatch
        self._stash = HostStash(module, device)
        self.arriving: Callable[[Tensor, Codec | None, bool], None] = lambda x, codec, is_gradient: None
        """Is shown each tensor that arrives, with the codec that has decoded it. Token ids have none."""
        self.leaving: Callable[[Tensor, bool], Tensor] = lambda x_BTD, is_gradient: x_BTD
        """Returns what is sent in the place of an activation or a gradient."""

    def receive(self, x: Array | Arrays, labels_BT: Array | None, coding: Coding) -> StageInput:
        """Decode the message with the stage's input."""
        message = x if isinstance(x, tuple) else (x,)
        known = self.codecs.known(labels_BT)
        codec = None if self._stage.embedding else self.codecs.before.using(coding).forward
        if codec is None:
            x_in = self._tokens(message[0])
        else:
            with self.stopwatch.during(Activity.CODEC):
                x_in = codec.decode(message, self.device, known).requires_grad_(True)
        self.arriving(x_in, codec, False)
        return StageInput(x_in, message, known)

    def output(self, given: StageInput | Microbatch, *, keep: bool) -> Tensor:
        """Return the activation for the next stage. With `keep`, a backward pass can follow."""
        with self._stash.during_forward() if keep else torch.no_grad():
            y_BTD: Tensor = self._module(given.x, None, None, given.context)
        return y_BTD

    def loss(self, given: StageInput, labels_BT: Array) -> Tensor:
        """Return the mean loss over this rank's tokens, on the last stage."""
        loss: Tensor = self._module(given.x, None, self._tokens(labels_BT), given.context)
        return loss

    def input_gradient(self, product: Tensor, x_BTD: Tensor) -> Tensor:
        """Return the gradient of the sum of `product` for the stage's input. No weight gets a gradient."""
        with self._weights.recording(None):
            return torch.autograd.grad(product.sum(), x_BTD)[0]

    def _tokens(self, tokens_BT: Array) -> Tensor:
        return share_memory(tokens_BT).to(self.device, torch.int64)
