"""How a command can end without training its run to the last step."""

from __future__ import annotations

from orchestrator.config.run_config import ConfigError


class RunFailedError(Exception):
    """The run failed; the message says why.

    Args:
        reason: one sentence.
        damaged_checkpoint: timeline and commit of the checkpoint that the run could not begin with, if it is damaged.
    """

    def __init__(self, reason: str, damaged_checkpoint: tuple[int, int] | None = None) -> None:
        super().__init__(reason)
        self.damaged_checkpoint = damaged_checkpoint


class RestartNeededError(Exception):
    """The participants cannot go on, and none of them commits anything any more. The message says why."""


class AlreadyFinishedError(ConfigError):
    """The run that a command would continue has trained its last step."""


class TerminatedError(KeyboardInterrupt):
    """The driver received SIGTERM. Like Ctrl+C, this passes through handlers of `Exception`."""


class StopRequestedError(KeyboardInterrupt):
    """A callback, or the program that has started the run, has asked it to stop."""
