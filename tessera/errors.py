"""The errors of the API. Each message is a sentence that says what to change.

TesseraError
├── ConfigError       nothing was started: `train.stpes=20`, a missing file, a block that is not installed
├── RunError          a run has failed: a stage has lost all its replicas, the disk is full
└── CheckpointError   a model cannot be read or written: a folder without checkpoints, a damaged file

An exception of a callback, and KeyboardInterrupt, reach the caller as they are, after the run has stopped.
"""

from __future__ import annotations

from tessera.callbacks import Result


class TesseraError(Exception):
    """The base of all errors of the API."""


class ConfigError(TesseraError, ValueError):
    """A setting, the data or a custom part cannot be used."""


class RunError(TesseraError):
    """A run has failed. `result` has what it did until then; None if it has not begun.

    If a worker's exception has ended the run, `traceback` has that of the worker. Python prints it with this error.
    """

    def __init__(self, message: str, result: Result | None = None) -> None:
        super().__init__(message)
        self.result = result
        self.traceback = "" if result is None else _traceback_behind(message, result)
        if self.traceback:
            self.add_note(self.traceback)


def _traceback_behind(message: str, result: Result) -> str:
    from actors.run_events.errors import traceback_behind  # importing `tessera` loads none of the other packages

    return traceback_behind(message, result.report.get("events", ()))


class CheckpointError(TesseraError):
    """A checkpoint cannot be read, or its model cannot be written or run."""


class StartAgainError(TesseraError):
    """Tells `host` to start a new child process, which takes part in the club's later run. No caller sees it."""
