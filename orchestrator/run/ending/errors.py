"""How a command can end without training its run to the last step."""

from __future__ import annotations

from actors.interface.tracebacks import shortened
from orchestrator.config.run_config import ConfigError

EXIT_CODES = {"finished": 0, "failed": 1, "stopped": 130}
_MAX_SENTENCE = 1000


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
    """The participants cannot go on, and none of them commits anything any more. The message says why.

    Args:
        why: one sentence.
        is_error: whether a participant has failed. That may be its node's fault, or the training's.
    """

    def __init__(self, why: str, *, is_error: bool = False) -> None:
        super().__init__(why.rstrip("."))
        self.is_error = is_error


class LaunchFailedError(RestartNeededError):
    """The participants of a restart could not be started on the nodes that were chosen."""


class SourceError(Exception):
    """A live source cannot go on. If it has raised an exception, that is the cause."""

    def __init__(self, sentence: str, trace: str = "") -> None:
        super().__init__(shortened(sentence, _MAX_SENTENCE))
        self.trace = shortened(trace)


class AlreadyFinishedError(ConfigError):
    """The run that a command would continue has trained its last step."""


class TerminatedError(KeyboardInterrupt):
    """The driver received SIGTERM. Like Ctrl+C, this passes through handlers of `Exception`."""


class StopRequestedError(KeyboardInterrupt):
    """A callback, or the program that has started the run, has asked it to stop."""


class StoppedByCommandError(StopRequestedError):
    """`tessera stop` has come while the run had no participants."""
