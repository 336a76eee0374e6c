"""Runs an API call such as `tessera.train` in a child process (`worker.py`), and relays its messages until it ends.

Tessera's `Driver` sets environment variables, signal handlers and file descriptors, as do Ray, DeepSpeed and wandb.
In a process of its own, none of that reaches the caller, who may use Ray or have a package called `checkpoint`.

The two exchange lines of JSON over a socket. If it closes, because the caller has died, the run stops.

The child sends, by the message's key:

    text, warning              output to print, or a warning to issue
    callbacks                  the names in `telemetry.callbacks`, to be made in this process
    step, event, checkpoint    news for the callbacks; `result` is the last of a run
    save_s                     after `stop`: the time that its last checkpoint may take
    value, error               the final answer
    starts_again               the final answer of `host` if the club goes on with another run

The caller sends only the bare words `stop` and `continue`. The latter answers a step that has `waits`.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import traceback
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import psutil

from tessera import errors
from tessera.callbacks import CallbackList, Checkpoint, Event, News, Result, Step
from tessera.registry import hand_over, named_callback

ROOT = Path(__file__).resolve().parents[1]
"""The folder that contains Tessera's packages."""
FOLDER_PREFIX = "tessera-call-"
POLL_S = 0.25
END_S = 900.0
"""Seconds from `stop` until the child is killed. The time that it requests for its last checkpoint is added."""
KILL_AFTER = 3
"""This many KeyboardInterrupts kill the child: the first one stops the run, the second one skips its checkpoint."""
LOG_BYTES = 4000
"""If the child dies, the error quotes this many bytes from the end of its output."""
ERRORS = {kind.__name__: kind for kind in (errors.ConfigError, errors.RunError, errors.CheckpointError)}


def call(
    job: str, arguments: Mapping[str, Any], callbacks: CallbackList | None = None, *, progress: bool = False
) -> Any:
    """Do a job of `worker.py` and return its value. No process or file of the call is left. Raises TesseraError."""
    ours, theirs = socket.socketpair()
    with ours, theirs, tempfile.TemporaryDirectory(prefix=FOLDER_PREFIX) as folder:
        request = Path(folder, "request.json")
        log = Path(folder, "output.log")
        request.write_text(json.dumps({"job": job, "arguments": arguments, **_surroundings(progress)}))
        with log.open("wb") as output:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", "tessera.worker", str(theirs.fileno()), str(request)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[theirs.fileno()],
                start_new_session=True,  # Ctrl+C of a terminal or a notebook reaches only the caller
                env=_environment() | hand_over(Path(folder)),
            )
        theirs.close()
        child = _Child(process, ours, callbacks or CallbackList())
        child.wait()
        return child.value(log)


def _environment() -> dict[str, str]:
    path = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))
    return {**os.environ, "PYTHONPATH": path}


def _surroundings(progress: bool) -> dict[str, Any]:
    """Return where progress is shown, and the Ray cluster that this process is connected to."""
    is_terminal = progress and sys.stdout is not None and sys.stdout.isatty()
    return {
        "progress": progress,
        "terminal": shutil.get_terminal_size() if is_terminal else None,
        "ray": _ray_connection(),
    }


def _ray_connection() -> dict[str, Any] | None:
    """Return the arguments with which `ray.init` connects as this process has; None if it has not."""
    ray: Any = sys.modules.get("ray")
    if ray is None or not hasattr(ray, "is_initialized") or not ray.is_initialized():
        return None
    context = ray.get_runtime_context()
    return {"address": context.gcs_address, "namespace": context.namespace, "runtime_env": dict(context.runtime_env)}


def _depth_of_caller() -> int:
    """Return the `stacklevel` of the first frame outside this package, for the function that asks."""
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_stack(sys._getframe(1))]
    return next((depth for depth, file in enumerate(files, 1) if Path(file).parent != Path(__file__).parent), 1)


class _Child:
    """A process that does one job."""

    def __init__(self, process: subprocess.Popen[bytes], channel: socket.socket, callbacks: CallbackList) -> None:
        self._process = process
        self._channel = channel
        self._callbacks = callbacks
        self._received = bytearray()
        self._deadline: float | None = None
        """The deadline of the process, set once it is asked to stop."""
        self._interrupts: list[BaseException] = []
        self._steps: list[Step] = []
        self._result: Result | None = None
        self._answer: dict[str, Any] | None = None
        """The child's last message: the job's value, its error, or a request to start again."""
        channel.settimeout(POLL_S)

    def wait(self) -> None:
        """Relay the child's output and events until it ends. An exception stops the child; `value` raises it later."""
        handled = 0
        while True:
            try:
                if handled < len(self._interrupts):
                    handled += 1
                    self._stop()
                if not self._listen():
                    break
            except BaseException as error:  # also what the caller's own signal handlers raise
                self._interrupts.append(error)
                if len(self._interrupts) >= KILL_AFTER:
                    break
        self._end()

    def _end(self) -> None:
        """Kill the child's process group and, if the job has sent no answer, all its descendants."""
        if self._answer is None:
            with contextlib.suppress(psutil.Error):
                for process in psutil.Process(self._process.pid).children(recursive=True):
                    with contextlib.suppress(psutil.Error):
                        process.kill()
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()

    def _listen(self) -> bool:
        """Take one message, or wait a moment for it; return False once no more will come."""
        if (end := self._received.find(b"\n")) >= 0:
            line = self._received[:end]
            del self._received[: end + 1]
            self._take(json.loads(line))
            return True
        try:
            data = self._channel.recv(1 << 16)
        except TimeoutError:
            is_late = self._deadline is not None and time.monotonic() > self._deadline
            return self._process.poll() is None and not is_late
        except ConnectionError:  # it has ended without reading our last line
            data = b""
        self._received += data
        return bool(data)

    def _take(self, message: dict[str, Any]) -> None:
        """Handle one message of the child: show output, feed the callbacks, or keep the result or the final answer."""
        match message:
            case {"text": text}:
                with contextlib.suppress(OSError, ValueError, AttributeError):  # a closed output stops no run
                    sys.stdout.write(text)
                    sys.stdout.flush()
            case {"callbacks": names}:
                self._callbacks.add(map(named_callback, names))
            case {"warning": text}:
                warnings.warn(text, stacklevel=_depth_of_caller())
            case {"save_s": seconds}:  # the child is stopping, and may need this long for its last checkpoint
                self._deadline = time.monotonic() + END_S + seconds
            case {"step": fields, "waits": waits}:
                step = Step(**fields)
                while self._steps and self._steps[-1].number >= step.number:  # a rollback has undone them
                    self._steps.pop()
                self._steps.append(step)
                self._tell(step)
                if waits:  # `reference` pauses after each step until the callbacks have run
                    self._send("continue")
            case {"event": fields}:
                self._tell(Event(**fields))
            case {"checkpoint": fields}:
                self._tell(Checkpoint(**fields))
            case {"result": fields}:
                self._result = Result(**fields | {"folder": Path(fields["folder"]), "steps": tuple(self._steps)})
            case _:
                self._answer = message

    def _tell(self, news: News) -> None:
        """Call the callbacks, and ask the child to stop if one of them wants that."""
        self._callbacks.tell(news)
        if self._callbacks.wants_stop and self._deadline is None:
            self._stop()

    def _stop(self) -> None:
        self._deadline = self._deadline or time.monotonic() + END_S
        self._send("stop")

    def _send(self, word: str) -> None:
        with contextlib.suppress(OSError):  # it has ended
            self._channel.sendall(f"{word}\n".encode(), getattr(socket, "MSG_NOSIGNAL", 0))

    def value(self, log: Path) -> Any:
        """Return what the job has returned, or raise what has ended it."""
        if self._result is not None and self._answer != {"starts_again": True}:
            self._callbacks.tell(self._result)
        if self._interrupts:
            raise self._interrupts[0]
        if self._callbacks.error is not None:
            raise self._callbacks.error
        match self._answer:
            case {"starts_again": True}:
                raise errors.StartAgainError
            case {"value": value}:
                return self._result or value
            case {"error": kind, "message": message, "traceback": trace}:
                error = errors.RunError(message, self._result) if kind == "RunError" else ERRORS[kind](message)
            case _:
                error = errors.RunError(
                    f"Tessera's process has ended with code {self._process.returncode}. If participants still train, "
                    "`tessera status` shows them and `tessera stop` stops them."
                )
                trace = log.read_bytes()[-LOG_BYTES:].decode(errors="replace")
        if trace:
            error.add_note(trace)
        raise error
