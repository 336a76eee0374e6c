"""The codecs at both ends of a stage, which compress activations and gradients, and what these codecs learn.

The codec `transform` sends only some channels, and the receiver predicts the others. Sender and receiver must learn the
same prediction.

`transform` learns from sums over all tokens of a step. Each shard adds the messages of the microbatches that it counts,
and the sums travel as a part of the flat gradient. So every microbatch is in them exactly once, all replicas of a stage
have the same sums, and the stages on both sides of a boundary learn the same, without a message between them.
A run with local steps or rounded averages collects them only in some steps: see `sharding.codecs.learning_steps`.
For pretrained weights it learns only in the steps of a calibration, whose sums travel instead of the flat gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from sharding.codecs.base import Array, Arrays, Codec, Known
from sharding.codecs.boundary import Boundary, build_boundary
from sharding.codecs.by_token import travels_by_token
from sharding.codecs.learning import LearnedCalibration, LearnedPrediction, LearningCodec
from sharding.codecs.learning_steps import EXACT
from sharding.codecs.shared_memory import on_device, share_memory
from sharding.config import AveragingConfig, CodecConfig, ModelConfig
from sharding.engine.host_copies import moved
from sharding.engine.named_state import SliceAddress, StateSlice
from sharding.parallel.slices import ParameterSlice, whole_tensor
from sharding.plan.partition import StageSpec

UNNOTICED = 2.0**-80
"""The sums are multiplied by this in the flat gradient, so that they do not change its norm."""


@dataclass(frozen=True)
class Messages:
    """The messages of a microbatch at one boundary."""

    activations: Arrays
    gradients: Arrays


class StageCodecs:
    """Codecs of one stage.

    A codec can learn in two ways. In each, the engine passes every counted microbatch to the first method, and the
    replicas' total to the second:

        while training:     count → take          codec.before.8.forward, codec.after.15.backward, ...
        in a calibration:   observe → calibrate   codec.before.8.calibration, codec.after.15.calibration

    On the right are the names of the sums, for a stage with the layers 8 to 15.

    Args:
        codec: settings of the run.
        model: the run's model.
        stage: the stage.
        compute_type: dtype of decoded tensors, fp32 or bf16.
        device: where tensors are encoded and decoded.
        averaging: how the run's replicas average.
    """

    def __init__(
        self,
        codec: CodecConfig,
        model: ModelConfig,
        stage: StageSpec,
        compute_type: str,
        device: str,
        averaging: AveragingConfig = EXACT,
    ) -> None:
        self.before = build_boundary(codec.at(stage.index - 1), model, compute_type, averaging)
        """The codecs of the boundary to the previous stage; unused on stage 0."""
        self.after = build_boundary(codec.at(stage.index), model, compute_type, averaging)
        """The codecs of the boundary to the next stage; unused on the last one."""
        self.is_by_token = travels_by_token(codec, model, stage)
        """Whether the messages of a context parallel rank have only its own tokens."""
        self._device = device
        ends: dict[str, Boundary] = {} if stage.embedding else {f"before.{stage.first_layer}": self.before}
        ends |= {} if stage.head else {f"after.{stage.last_layer - 1}": self.after}
        self._ends = ends
        self._learners: dict[str, LearningCodec] = {
            f"codec.{end}.{direction}": learner
            for end, boundary in ends.items()
            for direction, learner in boundary.learners.items()
        }
        self._calibrations = {
            f"codec.{end}.calibration": boundary.calibration
            for end, boundary in ends.items()
            if boundary.calibration is not None
        }
        self._learned: dict[str, LearnedPrediction | LearnedCalibration] = {
            **{name: learner.prediction for name, learner in self._learners.items()},
            **self._calibrations,
        }
        self._state_shapes = {name: tuple(learned.state.shape) for name, learned in self._learned.items()}
        self._learning_thread = ThreadPoolExecutor(1, "codec")
        self._needs_labels = any(boundary.forward.needs_labels for boundary in ends.values())

    def __contains__(self, name: str) -> bool:
        return name in self._learners

    @property
    def slices(self) -> dict[str, ParameterSlice]:
        """Return the shapes of the sums, by the names that they have in the flat gradient."""
        return {name: whole_tensor(learner.prediction.sums_shape) for name, learner in self._learners.items()}

    @contextmanager
    def sending_from_device(self) -> Iterator[None]:
        """Keep activations and gradients on the device inside this context; see `Codec.sends_from_device`."""
        codecs = (self.before.backward, self.after.forward)
        for codec in codecs:
            codec.sends_from_device = True
        try:
            yield
        finally:
            for codec in codecs:
                codec.sends_from_device = False

    def known(self, labels: Array | None) -> Known:
        """Return what both sides know about a microbatch with these labels [B, T]. Only `transform` needs them."""
        if labels is None or not self._needs_labels:
            return Known()
        known = Known.of(share_memory(labels).long())  # on the host, which need not wait for the lengths then
        assert known.ids is not None
        return replace(known, ids=on_device(known.ids.numpy(), self._device))

    @staticmethod
    def sent_channels(codec: Codec, x_BTD: Tensor) -> Tensor:
        """Return the channels of a decoded tensor that have travelled: `transform` fills the others in."""
        return codec.travelled(x_BTD)

    def count(self, known: Known, before: Messages, after: Messages, add: Callable[[str, Tensor], None]) -> None:
        """Compute the sums that the codecs learn from, for one microbatch, and pass each to `add` with its name."""
        for end, boundary in self._ends.items():
            messages = before if boundary is self.before else after
            seen = boundary.observe(messages.activations, messages.gradients, known, self._device)
            for direction, sums in seen.items():
                add(f"codec.{end}.{direction}", sums * UNNOTICED)

    def take(self, name: str, average: Tensor, device: str = "cpu", *, in_background: bool = False) -> None:
        """Learn from the sums of a whole step, which were a part of its average, unless it has collected none.

        in_background: return at once, and learn on the CPU. The next use of the codec waits for that.
        """
        if not average.any():
            return
        prediction = self._learners[name].prediction
        if in_background:
            prediction.learn_in(self._learning_thread, average / UNNOTICED)
        else:
            prediction.learn(moved(average, device) / UNNOTICED, device)

    # A step that calibrates

    @property
    def calibration_slices(self) -> dict[str, ParameterSlice]:
        """Return the shapes of the sums that the replicas add up, by name. A vector cannot be empty."""
        slices = {name: whole_tensor(calibration.sums_shape) for name, calibration in self._calibrations.items()}
        return slices or {"nothing": whole_tensor(torch.Size([1]))}

    def observe(self, known: Known, before: Messages, after: Messages, add: Callable[[str, Tensor], None]) -> None:
        """Compute a microbatch's calibration sums from its messages, and pass each to `add` with its name."""
        for end, boundary in self._ends.items():
            messages = before if boundary is self.before else after
            if boundary.calibration is not None:
                sums = boundary.calibration_sums(messages.activations, messages.gradients, known, self._device)
                add(f"codec.{end}.calibration", sums * UNNOTICED)

    def calibrate(self, sums: Iterable[tuple[str, Tensor]], *, finish: bool) -> None:
        """Take the sums of a whole step. `finish`: it is the last one of the calibration."""
        for name, values in sums:
            if name in self._calibrations:
                self._calibrations[name].add(values / UNNOTICED)
        if finish:
            for calibration in self._calibrations.values():
                calibration.finish()

    # What the stage has learned, as a part of its state

    def inventory(self) -> tuple[StateSlice, ...]:
        """Return the slices that `export` yields, without values.

        Their names are those of optimizer state, which a checkpoint of another layout need not have.
        """
        shapes = self._state_shapes
        return tuple(StateSlice(f"optimizer.{name}", "float32", shape, (0,), shape) for name, shape in shapes.items())

    def export(self) -> Iterator[tuple[StateSlice, Tensor]]:
        """Yield what the stage has learned."""
        return zip(self.inventory(), (learned.state for learned in self._learned.values()), strict=True)

    def load(self, tensors: Iterable[tuple[SliceAddress, Tensor]]) -> Iterator[tuple[SliceAddress, Tensor]]:
        """Take what was learned out of a state, and yield its other tensors. Raises ValueError if it does not fit."""
        missing = {entry.name: entry.sizes for entry in self.inventory()}
        for address, values in tensors:
            if address.name not in missing:
                yield address, values
            elif tuple(values.shape) != missing.pop(address.name):
                raise ValueError(f"tensor {address.name!r} has shape {tuple(values.shape)}, which does not fit.")
            else:
                self._learned[address.name.removeprefix("optimizer.")].load(values)
        if missing:
            raise ValueError(f"the state lacks {len(missing)} tensors, the first is {next(iter(missing))!r}.")
