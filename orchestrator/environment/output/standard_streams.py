"""Sets up a command's console and standard streams.

`cli/main.py` runs every command inside `standard_console`, so that output which cannot be written never fails it.
During a run, `others_write_to` sends the output of libraries and child processes to a log file, and only the console
still reaches the terminal. A *handle* here is a file descriptor.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Literal, cast

from rich.console import Console, ConsoleDimensions

from orchestrator.environment.output.console import PlainConsole
from orchestrator.environment.output.output_stream import OutputStream
from sharding.pretrained.wrong_files import WrongFileError, read_small

FILE_WIDTH = 200
"""Columns of tables in files and pipes, which have no width of their own."""


class TerminalConsole(PlainConsole):
    """Asks its own terminal for the size. rich asks the standard streams, which may be redirected by then."""

    @property  # type: ignore[misc]  # nobody sets it
    def size(self) -> ConsoleDimensions:
        """Columns and lines."""
        with contextlib.suppress(OSError, ValueError):
            columns, lines = os.get_terminal_size(self.file.fileno())
            if columns and lines:
                return ConsoleDimensions(columns, lines)
        return super().size


@contextlib.contextmanager
def standard_console() -> Iterator[Console]:
    """Make standard output and standard error streams that never raise; yield the console of the first."""
    _open_missing_handles()
    output = OutputStream(sys.stdout, own_handle=True)
    errors = OutputStream(sys.stderr)
    try:
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(errors):
            yield _console(output)
    finally:
        output.finish()
        if output.problem:
            errors.write(f"tessera: Standard output is not complete: {output.problem}.\n")
        output.close()


def _open_missing_handles() -> None:
    """Open the null device for each standard stream that is closed.

    Otherwise the next file that is opened would be standard output, also for child processes.
    """
    for handle in (0, 1, 2):
        try:
            os.fstat(handle)
        except OSError:
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)  # takes the lowest free number


def _console(output: OutputStream) -> Console:
    """Return a console that draws in place only on terminals. FORCE_COLOR adds nothing but colours elsewhere."""
    file = cast(IO[str], output)
    if output.isatty():
        return TerminalConsole(file=file, force_terminal=True)
    coloured = os.environ.get("FORCE_COLOR") and not os.environ.get("NO_COLOR")
    width = None if os.environ.get("COLUMNS", "").isdigit() else FILE_WIDTH
    colours: Literal["standard"] | None = "standard" if coloured else None
    return PlainConsole(file=file, force_terminal=False, color_system=colours, width=width)


def write_in_background(console: Console) -> None:
    """Let a thread write the console's output, so that a run trains on while nobody reads what it prints."""
    if isinstance(console.file, OutputStream):
        console.file.write_in_background()


def finish_output(console: Console) -> None:
    """Wait until what was printed is written, before the process ends without cleanup."""
    if isinstance(console.file, OutputStream):
        console.file.finish()


def has_reader(console: Console) -> bool:
    """Return whether it makes sense to print more: False after `head` has closed the pipe."""
    return not (isinstance(console.file, OutputStream) and console.file.is_abandoned)


def can_ask(console: Console) -> bool:
    """Return whether a person at a terminal can answer a question."""
    return console.is_terminal and sys.stdin is not None and sys.stdin.isatty()


@contextlib.contextmanager
def others_write_to(path: Path) -> Iterator[int]:
    """Append to a file what libraries and child processes write to standard output and standard error.

    Only the console of `standard_console` still reaches the terminal. Yields a handle of standard error as it was. The
    file is deleted if it stays empty.
    """
    saved = {number: os.dup(number) for number in (1, 2)}
    log = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    _redirect({1: log, 2: log})
    try:
        # Ray prints messages of other processes to what `sys.stdout` is at that moment
        with open(log, "w", buffering=1, closefd=False) as file, contextlib.redirect_stdout(file):
            yield saved[2]
    finally:
        _redirect(saved)
        for handle in (log, *saved.values()):
            os.close(handle)
        with contextlib.suppress(OSError):
            if not path.stat().st_size:
                path.unlink()


def _redirect(targets: dict[int, int]) -> None:
    for number, target in targets.items():
        os.dup2(target, number)


MAX_INPUT = 64 << 20


def standard_input() -> str:
    """Read all of standard input as text, without the final newline that `echo` and editors add. Raises ValueError."""
    try:
        text = read_small(sys.stdin.buffer, MAX_INPUT).decode("utf-8-sig", "replace") if sys.stdin else ""
    except WrongFileError as error:
        raise ValueError(f"The standard input {error}, and a text was expected.") from None
    return text.replace("\r\n", "\n").removesuffix("\n")
