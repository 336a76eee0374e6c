"""Records what one rank does in the steps of `telemetry.profile_steps`, with torch.profiler."""

from __future__ import annotations

import contextlib
import gzip
import logging
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from actors.shards.trace_files import TraceFiles, trace_name

if TYPE_CHECKING:
    from torch.profiler import profile

    from actors.interface.spec import ParticipantSpec

log = logging.getLogger("tessera.shards")


class StepTracer:
    """A trace lasts from the rank's first work for a step to its update. All calls come from the thread that computes.

    Each step is recorded once. A trace that fails is logged, and the training goes on.
    """

    def __init__(self, spec: ParticipantSpec, rank: int) -> None:
        self._spec = spec
        self._rank = rank
        self._wanted = {step - 1 for step in spec.profile_steps}
        self._profiler: profile | None = None
        self._step = 0
        """The step that is being recorded, counted from 0."""

    @property
    def is_recording(self) -> bool:
        """Whether a trace has begun, and is not written yet."""
        return self._profiler is not None

    @contextlib.contextmanager
    def during(self, step: int, label: str, *, ends_step: bool = False) -> Iterator[None]:
        """Record the block as work for a step, under this label, if that step is traced."""
        # Microbatches of the step before may still be under way. An earlier one means a rollback.
        if self._profiler is not None and step not in (self._step - 1, self._step):
            self._finish()
        if self._profiler is None and step in self._wanted:
            self._begin(step)
        if self._profiler is None:
            yield
            return
        from torch.profiler import record_function

        with record_function(label):
            yield
        if ends_step and step == self._step:
            self._finish()

    def _begin(self, step: int) -> None:
        from torch.profiler import profile

        self._wanted.remove(step)
        self._step = step
        try:
            profiler = profile(record_shapes=True, profile_memory=True)
            profiler.start()
        except Exception:
            log.exception("Step %d cannot be profiled", step + 1)
        else:
            self._profiler = profiler

    def _finish(self) -> None:
        profiler = self._profiler
        assert profiler is not None
        self._profiler = None
        spec = self._spec
        folder = TraceFiles(spec.folder).folder
        try:
            profiler.stop()
            folder.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=folder) as unfinished:
                plain = Path(unfinished, "trace.json")
                packed = Path(unfinished, "trace.gz")
                profiler.export_chrome_trace(str(plain))
                with plain.open("rb") as source, gzip.open(packed, "wb", compresslevel=1) as target:
                    shutil.copyfileobj(source, target)
                packed.replace(folder / trace_name(self._step + 1, spec.name, spec.stage.index, self._rank))
        except Exception:
            log.exception("The trace of step %d cannot be written", self._step + 1)
