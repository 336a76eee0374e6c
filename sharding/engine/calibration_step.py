"""A step that calibrates the codecs: the stage sums statistics of its messages, and no weight gets a gradient.

A codec for pretrained weights learns from a few such steps before the training. The replicas add up these sums in the
place of a gradient, so each microbatch counts once. `StageEngine` calls this class in those steps.
"""

from __future__ import annotations

from torch import Tensor

from sharding.codecs.base import Array, Arrays
from sharding.engine.accumulator import Accumulator
from sharding.engine.host_copies import moved, to_host
from sharding.engine.passes import Microbatch, StagePasses
from sharding.engine.stage_codecs import Messages
from sharding.measurement.stopwatch import Activity
from sharding.parallel.local_ranks import LocalRanks
from sharding.plan.codec_steps import Coding


class CalibrationStep:
    """Holds the sums that take the gradient's place. They have memory only while such a step runs."""

    def __init__(self, passes: StagePasses, ranks: LocalRanks) -> None:
        self._passes = passes
        self._codecs = passes.codecs
        self._ranks = ranks
        self._accumulator: Accumulator | None = None

    def backward(self, microbatch: Microbatch, g: Tensor, gradient: Arrays, *, count: bool) -> Arrays | None:
        """Add the microbatch's statistics if `count`, and return the encoded gradient of the input.

        `g` is the gradient of the output, decoded from the message `gradient`.
        """
        sent: Arrays = ()
        if microbatch.x.requires_grad:
            g_BTD = self._passes.tested(self._passes.input_gradient(microbatch.y * g, microbatch.x))
            with self._passes.stopwatch.during(Activity.CODEC):
                sent = self._codecs.before.using(Coding.CALIBRATION).backward.encode(g_BTD)
        if count:
            before = Messages(microbatch.received, sent)
            after = Messages(microbatch.sent, gradient)
            with self._passes.stopwatch.during(Activity.CODEC):
                self._codecs.observe(microbatch.known, before, after, self._passes.counted_once(self._sums().add))
        return sent or None

    def export_calibration(self, out: Array | None = None) -> Array:
        """Return a copy of this rank's part of the sums, in `out` if there is one. A collective call."""
        return to_host(self._sums().export(), out)

    def apply(self, flat: Tensor, *, finish: bool) -> None:
        """Give the codecs the sums of all replicas. `finish` says that this is the calibration's last step."""
        with self._passes.stopwatch.during(Activity.CODEC):
            self._codecs.calibrate(self._sums().all_gather(moved(flat, self._passes.device)), finish=finish)

    def clear(self) -> None:
        """Free the sums."""
        self._accumulator = None

    def _sums(self) -> Accumulator:
        if self._accumulator is None:
            self._accumulator = Accumulator(self._codecs.calibration_slices, self._ranks, self._passes.device)
        return self._accumulator
