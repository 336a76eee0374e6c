"""A shard's part in detecting replicas that return wrong results.

`StageChecks` measures the tensors that arrive. It also recomputes a microbatch that another replica has computed, so
that the results can be compared. The recomputation adds nothing to the gradient.

A sender whose tensors have an unusual size or direction has its work checked.

The wrong work that tests these checks is injected here, too; `actors/lies/` decides what it is.

Legend: B batch, T tokens, D channels at a boundary, K those of them that travel.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor

from sharding.codecs.base import Array, Arrays, Codec
from sharding.engine.common_state import CommonState
from sharding.engine.named_state import NamedState
from sharding.engine.passes import StagePasses, StepWork
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.pairs import PassId

NEWEST_WEIGHT = 0.25
"""The weight of a tensor's direction in the usual one."""


def _size(x_BTK: Tensor) -> Tensor:
    """Return the root mean square as an fp32 scalar, without waiting for the device."""
    return torch.linalg.vector_norm(x_BTK, dtype=torch.float32).div(math.sqrt(x_BTK.numel()))  # type: ignore[no-any-return]


class _UsualDirection:
    """A moving average of the directions of tensors' means over their tokens."""

    def __init__(self) -> None:
        self._usual_K: Tensor | None = None

    def add(self, x_BTK: Tensor) -> Tensor:
        """Take an activation or a gradient, and return 1 minus the cosine between its direction and the usual one.

        The result is an fp32 scalar, so that nothing waits for the device.
        """
        mean_K = torch.nn.functional.normalize(x_BTK.mean((0, 1), dtype=torch.float32).nan_to_num(0, 0, 0), dim=0)
        usual_K = self._usual_K
        if usual_K is None or usual_K.shape != mean_K.shape:
            usual_K = mean_K
        self._usual_K = usual_K.lerp(mean_K, NEWEST_WEIGHT)
        return 1 - torch.cosine_similarity(mean_K, usual_K, 0).clamp(max=1)


class StageChecks:
    """The checks of one engine.

    The shard uses it in three independent ways:

    - If the run checks work, the shard sets `measures`, and reads `received_size` and `received_turn` after each pass.
    - For a spot check, it calls `recompute`. With local steps, replicas have different weights, so a check may ask for
      those of the last commit; `using_weights` puts them in place.
    - An injected lie sets `distort`, or computes with stale weights from `copy_weights`.

    Args:
        passes: the engine's passes, which this object watches from now on.
        steps: says how each step is encoded.
        work: what the engine has computed since the last commit.
        trained: the names of the trained parameters.
        named: the weights that this replica computes with.
        common: with local steps, the weights of the last commit.
    """

    def __init__(
        self,
        passes: StagePasses,
        steps: CodecSteps,
        work: StepWork,
        trained: Collection[str],
        named: NamedState,
        common: CommonState | None,
    ) -> None:
        self._passes = passes
        self._codecs = passes.codecs
        self._steps = steps
        self._work = work
        self._trained = trained
        self._named = named
        self._common = common
        self.measures = False
        """Whether passes measure the activation or gradient that they receive."""
        self.received_size = -1.0
        """The root mean square of the last received tensor; -1 if not measured."""
        self.received_turn = -1.0
        """1 minus the cosine between the last tensor's mean over its tokens and the usual one; -1 if not measured."""
        self._directions = {False: _UsualDirection(), True: _UsualDirection()}
        """`is_gradient` -> the usual direction of the arriving tensors of that kind."""
        self.distort: Callable[[Array, bool], Array] | None = None
        """Fault injection: changes what leaves the stage. Its second argument says whether that is a gradient."""
        passes.arriving = self._measure
        passes.leaving = self._leaving

    def _measure(self, x_BTD: Tensor, codec: Codec | None, is_gradient: bool) -> None:
        if codec is None or not self.measures:
            self.received_size = self.received_turn = -1.0
            return
        x_BTK = self._codecs.sent_channels(codec, x_BTD.detach())
        reads = self._passes.reads
        reads.later(_size(x_BTK), partial(setattr, self, "received_size"))
        reads.later(self._directions[is_gradient].add(x_BTK), partial(setattr, self, "received_turn"))

    def _leaving(self, x_BTD: Tensor, is_gradient: bool) -> Tensor:
        distort = self.distort
        return x_BTD if distort is None else _changed(x_BTD, lambda values: distort(values, is_gradient))

    def recompute(
        self,
        step: int,
        x: Arrays,
        labels_BT: Array,
        backward: tuple[Arrays, Arrays] | float | None,
        perturb: Callable[[Array], Array] | None = None,
        index: int = 0,
        columns_BTW: Array | None = None,
    ) -> tuple[Arrays, Arrays]:
        """Recompute a microbatch, without counting or keeping anything.

        Returns the messages with the stage's output and with its input's gradient; () for one that is not computed.

        All messages have whole rows, also on context parallel ranks.

        Args:
            backward: the message with the other replica's output, and that with its gradient; on the last stage the
                `weight` of the loss; None for the forward pass alone.
            perturb: changes the input, and both results before they are encoded.
            index: the number of the microbatch in its step.
        """
        coding = self._steps.coding(step)
        before = self._codecs.before.using(coding)
        after = self._codecs.after.using(coding)
        # In preference tuning, a step that scores has only forward passes; see `stage_pairs.py`.
        scores = self._steps.scores(step)
        stage_input = self._passes.receive(x, labels_BT, coding, PassId(step, index, trains=not scores))
        if perturb is not None and stage_input.x.requires_grad:
            stage_input = replace(stage_input, x=_changed(stage_input.x, perturb).requires_grad_(True))
        if backward is not None and not scores:
            stage_input = self._passes.with_room(stage_input)
        sent: Arrays = ()
        # On the last stage, `backward` is the weight of the loss.
        if isinstance(backward, float):
            if scores:
                # The scores take the place of the input's gradient. An input of token ids has none, so the tuple is
                # empty.
                return (), (self._passes.scores(stage_input, labels_BT).cpu().numpy(),) * stage_input.x.requires_grad
            objective = self._passes.loss(stage_input, labels_BT, columns_BTW) * backward
        else:
            y_BTD = self._passes.output(stage_input, keep=backward is not None and not scores, whole_rows=True)
            sent = after.forward.encode(self._leaving(_changed(y_BTD, perturb), False), stage_input.known)
            if backward is None or scores:
                return sent, ()
            objective = y_BTD * after.decode_gradient(backward[1], y_BTD, backward[0], stage_input.known)
        if not stage_input.x.requires_grad:
            return sent, ()
        g_BTD = _changed(self._passes.input_gradient(objective, stage_input.x), perturb)
        return sent, before.encode_gradient(self._leaving(g_BTD, True), stage_input.message, stage_input.known)

    def values_of(self, step: int, message: Arrays, labels_BT: Array, *, is_gradient: bool) -> Array:
        """Decode a message of `recompute` as its receiver would, and return the sent channels, fp32 [B, T, K]."""
        if is_gradient and self._steps.scores(step):
            return message[0][:, None, None]
        coding = self._steps.coding(step)
        codec = self._codecs.before.using(coding).backward if is_gradient else self._codecs.after.using(coding).forward
        decoded_BTD = codec.decode(message, self._passes.device, self._codecs.known(labels_BT))
        values: Array = self._codecs.sent_channels(codec, decoded_BTD).float().cpu().numpy()
        return values

    def copy_weights(self) -> dict[str, Tensor]:
        """Return a copy of the trained weights that this replica computes with, on the CPU. A collective call."""
        return {name: self._named.full_tensor(name).clone() for name in self._trained}

    @contextmanager
    def using_weights(self, weights: Mapping[str, Tensor] | None = None) -> Iterator[None]:
        """Compute with `weights` inside this context, by default with those of the last commit. A collective call."""
        if weights is None and not self._work.stepped:  # no inner step has changed the weights since the last commit
            yield
            return
        named = self._named
        named.wake()
        # Separate master weights stay untouched, so they can restore the module. Otherwise that needs a copy.
        own_weights = named.full_tensor if named.has_master_copy else self.copy_weights().__getitem__
        if weights is not None:
            named.compute_with(weights.__getitem__)
        elif self._common is not None:
            named.compute_with(self._common.weights)
        try:
            yield
        finally:
            named.compute_with(own_weights)
            self._work.drop_graphs()


def _changed(tensor: Tensor, change: Callable[[Array], Array] | None) -> Tensor:
    """Apply a numpy function to a tensor's values. Without one, return the tensor itself."""
    return tensor if change is None else torch.from_numpy(change(tensor.detach().float().cpu().numpy())).to(tensor)
