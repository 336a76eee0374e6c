"""Records which samples each step has trained on, in `samples.json` in the report's folder, for `tessera data`.

The file lists no samples. It has one entry for each *start* of the run, with the settings and the changes by `tessera
set` from which the samples can be computed again, through all resumes and skips.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.files import write_atomic
from sharding.plan.steering import Change, History, Steering

NAME = "samples.json"


@dataclass(frozen=True)
class RecordedStart:
    """What decides the samples of one start of a run, besides its data."""

    fingerprint: str
    """Of the data."""
    first_commit: int
    first_sample: int
    held_out: str
    resumed_changes: str
    """These four are the settings of `checkpoint`."""
    seed: int
    seq_len: int
    earlier_rows: str
    microbatch_size: int
    num_microbatches: int
    """These five are the settings of `train`."""
    calibrating: tuple[int, ...]
    """See `CodecSteps`."""
    changes: tuple[Change, ...] = ()

    @classmethod
    def of(cls, config: RunConfig) -> RecordedStart:
        """Return the start of a config that has its exact checkpoint."""
        checkpoint = {name: getattr(config.checkpoint, name) for name in _OF_CHECKPOINT}
        train = {name: getattr(config.train, name) for name in _OF_TRAIN}
        return cls(config.data.fingerprint, **checkpoint, **train, calibrating=config.codec_steps.calibrating)

    def applied_to(self, config: RunConfig) -> RunConfig:
        """Return the config with this start's settings of `train`."""
        return replace(config, train=replace(config.train, **{name: getattr(self, name) for name in _OF_TRAIN}))

    def steering(self, config: RunConfig) -> Steering:
        """Return the schedule of this start's settings and samples. `config` is what `applied_to` has returned."""
        steps = replace(config.codec_steps, calibrating=self.calibrating)
        history = History.from_text(self.resumed_changes)
        return Steering(config.steering.configured, steps, self.first_commit, self.first_sample, history, self.changes)


_OF_CHECKPOINT = ("first_commit", "first_sample", "held_out", "resumed_changes")
_OF_TRAIN = ("seed", "seq_len", "earlier_rows", "microbatch_size", "num_microbatches")
_FILE = TypeAdapter(dict[str, list[RecordedStart]])


def recorded_starts(folder: Path) -> list[RecordedStart]:
    """Return the starts in the order of their steps. A missing or damaged file has none."""
    with contextlib.suppress(OSError, ValueError, KeyError):
        return _FILE.validate_json((folder / NAME).read_bytes())["starts"]
    return []


class SampleRecord:
    """Keeps the file up to date for one start. The steps of earlier starts stay, unless they are trained again."""

    def __init__(self, config: RunConfig, folder: Path) -> None:
        self._folder = folder
        self._start = RecordedStart.of(config)
        self._earlier = [start for start in recorded_starts(folder) if start.first_commit < self._start.first_commit]
        self._changes: Sequence[Change] | None = None

    def update(self, changes: Sequence[Change]) -> None:
        """Rewrite the file if the run's changes differ. Ignore a failed write, which the report complains of."""
        if changes == self._changes:
            return
        unsigned = tuple(replace(change, signature=b"") for change in changes)
        starts = [*self._earlier, replace(self._start, changes=unsigned)]
        with contextlib.suppress(OSError):
            write_atomic(self._folder / NAME, _FILE.dump_json({"starts": starts}).decode())
            self._changes = changes
