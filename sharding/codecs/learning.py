"""The interfaces of codecs that learn from the messages which they carry. An extension implements them.

Sender and receiver see the same messages, so each computes the same sums from them and learns the same, without any
further traffic between them.
"""

from __future__ import annotations

from abc import abstractmethod
from concurrent.futures import Executor
from typing import Protocol

import torch
from torch import Tensor

from sharding.codecs.base import Arrays, Codec, Known


class Learned(Protocol):
    """What both sides of a boundary derive from the same sums over its messages."""

    sums_shape: torch.Size

    @property
    def state(self) -> Tensor:
        """Everything that was learned, as one fp32 vector."""

    def load(self, state: Tensor) -> None:
        """Continue with the state of another one. A state of zeros has learned nothing."""


class LearnedPrediction(Learned, Protocol):
    """A codec's prediction of its tensors, which is corrected throughout a run."""

    def learn(self, sums: Tensor, device: str = "cpu") -> None:
        """Learn from the sums over all tokens of a step, on a device that has float64."""

    def learn_in(self, thread: Executor, sums: Tensor) -> None:
        """Begin to `learn` on the CPU. Whatever needs the result waits for it."""


class LearnedCalibration(Learned, Protocol):
    """A codec's fit to a pretrained model, which is made in the steps that calibrate and then stays fixed."""

    def add(self, sums: Tensor) -> None:
        """Take the sums of a step."""

    def finish(self) -> None:
        """Replace the sums by what follows from them."""

    def observe_messages(
        self, codecs: tuple[Codec, Codec], messages: tuple[Arrays, Arrays], ids: Tensor, device: str
    ) -> Tensor:
        """Return the sums over one microbatch. Both pairs have the activations first, and then their gradients."""


class LearningCodec(Codec):
    """A codec that predicts its tensors."""

    prediction: LearnedPrediction

    @abstractmethod
    def observe(self, arrays: Arrays, device: str, known: Known) -> Tensor:
        """Return what both sides learn from a message: sums to be added over all messages of the step."""
