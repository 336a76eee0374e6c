"""Lets a whole model in one process compute what stages compute that send each other encoded tensors.

The single-process reference uses this to match a run with a lossy codec. Hooks encode and decode the activation
wherever a boundary would be, and its gradient on the way back. Each such place is a `Crossing`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from sharding.codecs.base import NOTHING, Arrays, Known
from sharding.codecs.boundary import Boundary
from sharding.codecs.formats import Direction
from sharding.codecs.learning import LearnedCalibration, LearnedPrediction
from sharding.model.interface import StageModule
from sharding.plan.codec_steps import Coding
from sharding.plan.partition import StageSpec


class _Crossing(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x_BTD: Tensor, crossing: Crossing, known: Known) -> Tensor:
        ctx.crossing = crossing
        ctx.known = known
        ctx.sent = x_BTD.detach()
        codec = crossing.boundary.using(crossing.coding).forward
        ctx.arrays = codec.encode(x_BTD, known)
        return codec.decode(ctx.arrays, str(x_BTD.device), known)

    @staticmethod
    def backward(ctx: Any, g_BTD: Tensor) -> tuple[Tensor, None, None]:
        return ctx.crossing.gradient(ctx.sent, ctx.arrays, g_BTD, ctx.known), None, None


class Crossing:
    """One boundary inside a whole model. It has both sides, so there is one codec for each direction."""

    def __init__(self, boundary: Boundary) -> None:
        self.boundary = boundary
        self.coding = Coding.CODEC
        """The coding of the next microbatches."""
        self.collects = True
        """Whether the codecs will learn from them."""
        self._sums: dict[Direction, Tensor] = {}

    def __call__(self, x_BTD: Tensor, known: Known = NOTHING) -> Tensor:
        """Return what the next stage receives. In the backward pass, the previous stage gets what it would receive."""
        received_BTD: Tensor = _Crossing.apply(x_BTD, self, known)
        return received_BTD

    def gradient(self, x_BTD: Tensor, activations: Arrays, g_BTD: Tensor, known: Known) -> Tensor:
        """Return the gradient that the previous stage receives, and add up what both sides learn."""
        boundary = self.boundary.using(self.coding)
        arrays = boundary.encode_gradient(g_BTD, activations, known)
        device = str(g_BTD.device)
        seen = boundary.observe(activations, arrays, known, device) if self.collects else {}
        for direction, sums in seen.items():
            self._sums[direction] = self._sums[direction] + sums if direction in self._sums else sums
        if self.coding is Coding.CALIBRATION and self.boundary.calibration is not None:
            self.boundary.calibration.add(self.boundary.calibration_sums(activations, arrays, known, device))
        return boundary.decode_gradient(arrays, x_BTD, activations, known)

    def finish_step(self) -> None:
        """Learn from the messages of a step, if both sides do."""
        for direction, sums in self._sums.items():
            self.boundary.learners[direction].prediction.learn(sums)
        self._sums.clear()


class Crossings:
    """All boundaries inside a whole model.

    Call `collect` before a step's microbatches, `expect` before each of them, and `finish_step` after the update. After
    the last step that calibrates, call `finish_calibration`.

    Args:
        whole: the model.
        stages: where it would be divided.
        boundaries: between these stages.
    """

    def __init__(self, whole: StageModule, stages: Sequence[StageSpec], boundaries: Sequence[Boundary]) -> None:
        self._known = NOTHING
        self._labels_BT = torch.empty(0)
        self._crossings = [Crossing(boundary) for boundary in boundaries]
        assert whole.embedding is not None
        self._hooks = [whole.embedding.register_forward_pre_hook(self._remember)]
        for stage, crossing in zip(stages[:-1], self._crossings, strict=True):
            sender = whole.last_before_boundary(stage.last_layer - 1)
            self._hooks.append(sender.register_forward_hook(partial(self._cross, crossing)))

    def remove(self) -> None:
        """Leave the model without boundaries."""
        for hook in self._hooks:
            hook.remove()

    def expect(self, labels_BT: Tensor, coding: Coding = Coding.CODEC) -> None:
        """Set the labels and the coding of the next microbatch. Without this call, all its tokens count."""
        self._labels_BT = labels_BT
        for crossing in self._crossings:
            crossing.coding = coding

    def collect(self, collects: bool) -> None:
        """Say whether the codecs will learn from the next microbatches."""
        for crossing in self._crossings:
            crossing.collects = collects

    def finish_calibration(self) -> None:
        """Complete each calibration from all microbatches that have travelled for it."""
        for calibration in self.calibrations:
            calibration.finish()

    @property
    def calibrations(self) -> list[LearnedCalibration]:
        """The calibrations of the boundaries that have one."""
        return [
            crossing.boundary.calibration for crossing in self._crossings if crossing.boundary.calibration is not None
        ]

    def _cross(self, crossing: Crossing, _block: nn.Module, _inputs: object, output: Any) -> Tensor:
        """Send a layer's output through a crossing. This is a forward hook.

        A layer of transformers may return a tuple, and may have several residual streams.
        """
        y = output if isinstance(output, Tensor) else output[0]
        return crossing(y.flatten(2), self._known).view(y.shape)

    def _remember(self, _embedding: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        """Note what both sides know of the microbatch that begins. This is a forward pre-hook of the embedding."""
        self._known = Known.of(self._labels_BT) if self._labels_BT.numel() else Known(inputs[0][:, 1:])
        self._labels_BT = torch.empty(0)

    def finish_step(self) -> None:
        """Learn from the messages of the step. Called after each update of the model."""
        for crossing in self._crossings:
            crossing.finish_step()

    @property
    def predictions(self) -> list[LearnedPrediction]:
        """What the boundaries have learned."""
        return [learner.prediction for crossing in self._crossings for learner in crossing.boundary.learners.values()]
