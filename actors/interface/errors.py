"""Turns an exception into one line for the user: its innermost cause, without the wrappers of Ray or asyncio."""

from __future__ import annotations

from actors.transport.wire.errors import IdentityError

OWN_PACKAGES = ("actors", "checkpoint", "orchestrator", "sharding", "tessera")
NCCL_CAUSE = "Last error:"
"""torch's first line only says that NCCL has failed. The reason follows this line."""


class CannotStartError(RuntimeError):
    """A participant cannot start on its machine. The message says why, and what the user can do."""


class StoreUnusableError(CannotStartError):
    """A participant's machine cannot write to the run's checkpoint store, or has another folder of that name."""


class DiedAtStartError(CannotStartError):
    """A participant's process has died before the participant had started. Another launch may succeed."""


def innermost_cause(error: BaseException) -> BaseException:
    """Return the error that Ray or a task group has wrapped."""
    while True:
        wrapped = getattr(error, "cause", None)  # of Ray's RayTaskError
        if isinstance(error, BaseExceptionGroup):
            wrapped = error.exceptions[0]
        if not isinstance(wrapped, BaseException):
            return error
        error = wrapped


def is_explained(error: BaseException) -> bool:
    """Return whether the innermost cause is an error of ours: its text is a sentence for users."""
    return type(innermost_cause(error)).__module__.partition(".")[0] in OWN_PACKAGES


def _message(error: BaseException) -> str:
    """Return the text of the innermost cause in one line, or its class if it has no text."""
    cause = innermost_cause(error)
    lines = str(cause).strip().splitlines() or [type(cause).__name__]
    if NCCL_CAUSE in lines[:-1] and not lines[0].startswith(("ray::", "Traceback ")):
        return f"{lines[0]}: {lines[lines.index(NCCL_CAUSE) + 1]}"
    remote = "ray::" in lines[0] or any(line.startswith("Traceback ") for line in lines)
    return lines[-1] if remote else lines[0]  # Ray quotes the traceback of another process, which ends with the error


def reason(error: BaseException) -> str:
    """Return why something failed that the caller did not expect, in one line.

    Our own errors are sentences for users. Others are preceded by their class, as `KeyError: 'stage'` says more than
    `'stage'`.
    """
    cause = innermost_cause(error)
    name = type(cause).__name__
    text = _message(cause)
    return text if is_explained(cause) or text == name else f"{name}: {text}"


def problem(error: Exception) -> str | None:
    """Return what is wrong with settings, files or Ray; None for a bug, which needs its traceback."""
    if type(error).__module__.startswith("ray."):  # importing Ray here would make every command slow
        return f"Ray failed: {reason(error)}"
    if isinstance(error, OSError):
        return f"{error.filename}: {error.strerror}" if error.filename and error.strerror else reason(error)
    return str(error) if isinstance(error, ValueError | IdentityError) else None
