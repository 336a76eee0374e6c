"""Gets the tensors of a stage from `model.pretrained`, quantises them, and tells the user how far that is.

`stage_weights.py` decides when to try this source, and when to ask the stage's replicas instead.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from pathlib import Path

from actors.interface.spec import ParticipantSpec
from actors.run_events.base import RunEvent
from actors.run_events.weights import WeightsDownloading, WeightsProgress
from sharding.pretrained.hub import PretrainedError
from sharding.pretrained.model_tensors import Download, ModelTensors
from sharding.pretrained.quantized_cache import delete_unused
from sharding.pretrained.stage_tensors import held_tensors, quantized_type, stage_shapes

# A progress bar moves at most once in this time, and at most so often in all, since each move is an event.
BAR_S = 1.0
BAR_STEPS = 200

# The same limits hold for the lines about a download. Each new file gets a line, too.
LINE_S = 20.0
LINES = 10


class Pace:
    """Says when progress is worth reporting, and how long the rest will take."""

    def __init__(self, interval_s: float, steps: int) -> None:
        self._interval_s = interval_s
        self._steps = steps
        self._reports: list[tuple[float, int]] = []

    def is_due(self, done: int, total: int) -> bool:
        """Whether to report now. The end is reported if anything else was."""
        now = time.monotonic()
        self._reports = self._reports or [(now, done)]
        at, told = self._reports[-1]
        is_end = told < done == total and len(self._reports) > 1
        if is_due := is_end or (now >= at + self._interval_s and (done - told) * self._steps >= total):
            self._reports.append((now, done))
        return is_due

    def remaining_s(self, total: int) -> float:
        """Return the time that is left after the last report."""
        began, first = self._reports[0]
        at, done = self._reports[-1]
        return (at - began) * (total - done) / max(1, done - first)


class SourceWeights:
    """One attempt to get a stage's weights. It waits for disk and network, and ends early once `is_wanted` is False."""

    def __init__(
        self, spec: ParticipantSpec, add_event: Callable[[RunEvent], object], is_wanted: Callable[[], bool]
    ) -> None:
        self._spec = spec
        self._add_event = add_event
        self._is_wanted = is_wanted
        self._bars = {work: Pace(BAR_S, BAR_STEPS) for work in ("downloads", "quantises")}
        self._lines = Pace(LINE_S, LINES)
        self._file = ""

    def prepare(self) -> list[Path]:
        """Return the files that hold the stage, once its quantised matrices are cached. Raises PretrainedError."""
        model = self._spec.model
        stage = self._spec.stage
        shapes = stage_shapes(model, stage)
        paths = ModelTensors(model).fetch(shapes, self._downloaded)
        if quantized_type(model):
            done = 0
            total = sum(map(math.prod, shapes.values()))
            for tensor in held_tensors(model, stage, paths):
                done += math.prod(tensor.shape)
                self._advance("quantises", 2 * done, 2 * total)  # as bytes of a model in 16 bits
            delete_unused()
        return paths

    def _downloaded(self, now: Download) -> None:
        self._advance("downloads", now.here_bytes, now.total_bytes)
        if self._lines.is_due(now.here_bytes, now.total_bytes) or now.file != self._file:
            self._file = now.file
            sizes = (now.here_bytes, now.total_bytes)
            self._add_event(WeightsDownloading(self._spec.name, now.file, now.number, now.files, *sizes))

    def _advance(self, work: str, done: int, total: int) -> None:
        if not self._is_wanted():
            raise PretrainedError("It serves another stage.")
        if (pace := self._bars[work]).is_due(done, total):
            self._add_event(WeightsProgress(self._spec.name, work, done, total, pace.remaining_s(total)))
