"""A command's output: closed, full, slow or in another encoding, it changes nothing but the text."""

from __future__ import annotations

import errno
import io
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO, TextIO

import pytest

from orchestrator.environment.output import output_stream
from orchestrator.environment.output.output_stream import OutputStream, encode
from orchestrator.environment.output.standard_streams import others_write_to, standard_console, write_in_background

ROOT = Path(__file__).resolve().parents[4]


@pytest.fixture
def pipe() -> Iterator[tuple[IO[bytes], TextIO]]:
    """The two ends of a pipe."""
    reading, writing = os.pipe()
    with open(reading, "rb") as reader, open(writing, "w", encoding="utf-8") as writer:
        yield reader, writer


@pytest.mark.parametrize(
    ("encoding", "expected"),
    [("utf-8", "· 0→1 ▇ é 語"), ("latin-1", "· 0->1 = é ?"), ("ascii", "- 0->1 = ? ?")],
)
def test_characters_that_an_encoding_lacks_are_replaced_by_similar_ones(encoding: str, expected: str) -> None:
    assert encode("· 0→1 ▇ é 語", encoding).decode(encoding) == expected


def test_a_reader_that_closes_the_pipe_stops_nothing(pipe: tuple[IO[bytes], TextIO]) -> None:
    reader, writer = pipe
    output = OutputStream(writer)
    output.write("first\n")
    assert reader.readline() == b"first\n"
    reader.close()
    output.write("second\n")
    assert output.problem == "", "`head` wanted no more"
    assert output.is_abandoned


def test_a_full_disk_loses_only_what_does_not_fit(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    with open(tmp_path / "out", "w") as file:
        output = OutputStream(file)
        with monkeypatch.context() as full:
            error = OSError(errno.ENOSPC, "No space left on device")
            full.setattr(os, "write", lambda *_: (_ for _ in ()).throw(error))
            output.write("lost\n")
        output.write("kept\n")
    assert (tmp_path / "out").read_text() == "kept\n"
    assert output.problem == "No space left on device"


def test_a_reader_that_takes_nothing_does_not_stop_the_writer(
    pipe: tuple[IO[bytes], TextIO], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output_stream, "MAX_WAITING_WRITES", 4)
    monkeypatch.setattr(output_stream, "MAX_END_WAIT_S", 0.01)
    reader, writer = pipe
    output = OutputStream(writer, own_handle=True)
    output.write_in_background()
    for _ in range(40):
        output.write("x" * 65536)
    output.close()
    assert output.problem == "nobody reads it"
    reader.close()


def test_a_slow_reader_gets_everything_in_order(pipe: tuple[IO[bytes], TextIO]) -> None:
    reader, writer = pipe
    output = OutputStream(writer)
    output.write_in_background()
    for number in range(100):
        output.write(f"{number}\n")
    output.finish()
    output.write("last\n")
    writer.close()
    assert reader.read().split() == [str(number).encode() for number in range(100)] + [b"last"]


def test_a_process_without_standard_output_writes_nothing() -> None:
    output = OutputStream(None)
    output.write("text")
    assert not output.isatty()
    with pytest.raises(OSError, match="fileno"):
        output.fileno()


def test_only_the_console_writes_to_the_terminal_while_others_write_to_a_file(
    capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    log = tmp_path / "libraries.log"
    with standard_console() as console:
        write_in_background(console)
        with others_write_to(log) as terminal:
            console.print("step 1")
            subprocess.run([sys.executable, "-c", "print('from a child')"], check=True)
            os.write(2, b"a warning of Ray\n")
            os.write(terminal, b"last words\n")
        console.print("Report: x")
    written = capfd.readouterr()
    assert written == ("step 1\nReport: x\n", "last words\n")
    assert log.read_text() == "from a child\na warning of Ray\n"


def test_a_file_in_which_others_have_written_nothing_is_deleted(tmp_path: Path) -> None:
    with others_write_to(tmp_path / "log"):
        pass
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("colour", "forbidden"), [("FORCE_COLOR", "\x1b[?"), ("NO_COLOR", "\x1b")])
def test_a_file_gets_no_cursor_movements_and_colours_only_if_forced(
    monkeypatch: pytest.MonkeyPatch, colour: str, forbidden: str
) -> None:
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv(colour, "1")
    file = io.StringIO()
    monkeypatch.setattr(sys, "stdout", file)
    with standard_console() as console:
        assert not console.is_terminal
        console.print("text", style="red")
    assert "text" in file.getvalue() and forbidden not in file.getvalue()
    assert ("\x1b[31m" in file.getvalue()) is (colour == "FORCE_COLOR")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("redirection", "errors"),
    [
        ("> /dev/full", "tessera: Standard output is not complete: No space left on device.\n"),
        (">&-", ""),
        (">&- 2>&- <&-", ""),
        ("| true; exit ${PIPESTATUS[0]}", ""),
    ],
)
def test_an_output_that_cannot_be_written_changes_no_exit_code(redirection: str, errors: str) -> None:
    command = f"{sys.executable} -m orchestrator simulate --dry-run {redirection}"
    done = subprocess.run(["bash", "-c", command], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, errors)
