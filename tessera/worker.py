"""The child process in which an API call such as `tessera.train` or `tessera.export` does its work.

`child_process.py` starts it with a request file that names one *job* and its arguments. While the job runs, output,
steps and events go to the caller as lines of JSON. The last message has the job's value or its error. The caller sends
only `stop` and `continue`. `child_process.py` lists the messages.

    python -m tessera.worker SOCKET REQUEST
"""

from __future__ import annotations

import contextlib
import dataclasses
import io
import json
import queue
import secrets
import shlex
import shutil
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import IO, Any, cast

from rich.console import Console

from actors.interface.errors import problem, reason
from actors.interface.tracebacks import part_traceback
from checkpoint.storage.written_paths import without_file_url
from orchestrator.config.job_files import check_outside_job, with_upload_hint
from orchestrator.config.loading import as_settings, given_keys, paths_in_sources
from orchestrator.config.paths import OF_A_RUN, REPORT, with_absolute_paths
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.console import PlainConsole
from orchestrator.environment.output.standard_streams import FILE_WIDTH
from orchestrator.run.ending.own_process import prepare_own_process
from orchestrator.run.ending.stopping import last_checkpoint_limit_s
from orchestrator.run.participants.names import run_name
from orchestrator.run.preparation.continued_config import load_for
from sharding.extensions import Hook
from tessera import runs
from tessera.callbacks import CallbackList, Checkpoint, Event, News, Result, Step
from tessera.child_process import FOLDER_PREFIX
from tessera.errors import RunError, StartAgainError
from tessera.own_parts import for_planning, prepared
from tessera.source_process import source_writer
from tessera.watcher import Watcher

MAX_WAITING = 100_000
"""The most messages that queue up for slow callbacks. Then the driver blocks, but the participants never do."""
PATHS = ("path", "place", "base", "folder", "file", "participants", "trial")
"""The arguments of jobs that name a file or a folder."""

Run = Callable[[RunConfig, str, Console, Watcher], int]
"""Carries out a run as `runs.run` does."""

# The calls that extensions carry out. Each has its contract in the extension's module that is named here.
PLAN: Hook[Callable[..., object]] = Hook("orchestrator", "operate.hooks", "plan_values")
HOST: Hook[Callable[..., tuple[RunConfig, Run]]] = Hook("orchestrator", "api_hooks", "host")
VERSIONS: Hook[Callable[[str], object]] = Hook("orchestrator", "api_hooks", "versions")
BACKUP: Hook[Callable[[Path], object]] = Hook("orchestrator", "api_hooks", "backup")
RESTORE: Hook[Callable[[Path], object]] = Hook("orchestrator", "api_hooks", "restore")
MODEL_PLACE: Hook[Callable[[str, int, int | None], str]] = Hook("orchestrator", "api_hooks", "model_place")


class Caller(io.TextIOBase):
    """The connection to the process that has made the call. Text that is written to it is printed there.

    With `in_lockstep`, the job pauses after each step until the caller has run its callbacks.
    """

    def __init__(self, channel: socket.socket, *, in_lockstep: bool, ray: Mapping[str, Any] | None = None) -> None:
        super().__init__()
        self.ray = ray
        """The caller's arguments of `ray.init`, if it is connected to Ray."""
        self.watcher = Watcher(CallbackList(), self._forward)
        self._channel = channel
        self._in_lockstep = in_lockstep
        self._waiting: queue.Queue[bytes | None] = queue.Queue(MAX_WAITING)
        self._continued = threading.Semaphore(0)
        self._stops = 0
        self.is_gone = False
        self._sender = threading.Thread(target=self._send_all, name="to the caller", daemon=True)
        self._sender.start()
        threading.Thread(target=self._listen, name="from the caller", daemon=True).start()

    def write(self, text: str) -> int:
        """Let the caller print text."""
        self.send(text=text)
        return len(text)

    def warn(self, text: str) -> None:
        """Let the caller issue a warning, unless the text is empty."""
        if text:
            self.send(warning=text.removeprefix("tessera: warning: ").strip())

    def send(self, **message: object) -> None:
        """Send a message in the background."""
        self._waiting.put(json.dumps(message, default=str).encode() + b"\n")

    def answer(self, **message: object) -> None:
        """Send the last message, and wait until the caller has it."""
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        self.send(**message)
        self._waiting.put(None)
        self._sender.join()

    def _forward(self, news: News) -> None:
        match news:
            case Step():
                waits = self._in_lockstep and not self._stops
                self.send(step=vars(news), waits=waits)
                if waits:
                    self._continued.acquire()  # until the caller answers, stops the run, or dies
            case Event():
                self.send(event=vars(news))
            case Checkpoint():
                self.send(checkpoint=vars(news))
            case Result():
                self.send(result=vars(news) | {"steps": ()})  # the caller has them

    def _send_all(self) -> None:
        while (line := self._waiting.get()) is not None:
            with contextlib.suppress(OSError):  # the caller has died
                self._channel.sendall(line)

    def _listen(self) -> None:
        """Read the caller's commands. If the socket closes, the caller is gone: stop the job, unless it is stopping."""
        with contextlib.suppress(OSError):
            for line in self._channel.makefile("rb"):
                if line == b"stop\n":
                    self._stop()
                self._continued.release()
        self.is_gone = True
        if not self._stops:
            self._stop()
        self._continued.release()

    def _stop(self) -> None:
        """Stop a run that trains between two steps, with a last checkpoint.

        Any other job, and a second request, raises KeyboardInterrupt in the main thread. That also ends the wait for
        the last checkpoint.
        """
        self._stops += 1
        if self._stops == 1 and self.watcher.trains:
            self.watcher.stop()
            if (config := self.watcher.config) is not None:
                self.send(save_s=last_checkpoint_limit_s(config))
        else:
            signal.pthread_kill(cast(int, threading.main_thread().ident), signal.SIGINT)


def _config(
    caller: Caller,
    path: str | None,
    layers: Sequence[Mapping[str, Any]],
    arguments: list[str],
    command: str = "",
) -> RunConfig:
    return load_for(command, path, arguments, layers=layers, warn=caller.warn)


def _given(path: str | None, layers: Sequence[Mapping[str, Any]], arguments: list[str]) -> frozenset[str]:
    return given_keys(path, arguments, layers)


def _load_config(caller: Caller, **settings: Any) -> object:
    config = _config(caller, **settings)
    with_absolute_paths(config)  # it refuses a URL where only a folder will do
    return as_settings(config)


def _plan(caller: Caller, participants: str, tokens: float, trial: str = "", **settings: Any) -> object:
    plan = PLAN.require("tessera.plan")
    config = _config(caller, **settings)
    config = for_planning(config, source_writer("plan", config, caller.ray))
    return plan(config, participants, tokens, trial, settings["arguments"], _given(**settings))


def _export(
    caller: Caller,
    place: str,
    commit: int | None,
    base: str,
    may_differ: bool,
    folder: str,
    version: int = 0,
    **options: Any,
) -> object:
    from orchestrator.artifacts.export.export import DTYPES, export_model
    from orchestrator.artifacts.export.new_folder import local_folder
    from orchestrator.artifacts.export.saved_model import with_saved_model
    from orchestrator.artifacts.export.trained_parts import accepting_changed_parts

    if options["dtype"] not in DTYPES:
        raise ValueError(f"dtype={options['dtype']!r} must be one of {', '.join(DTYPES)}.")
    path = local_folder(folder)
    finders = [MODEL_PLACE.require(f"version={version}")] if version else MODEL_PLACE.all()
    for find_place in finders:
        place = find_place(place, version, commit)
    with accepting_changed_parts(may_differ):
        with_saved_model(place, commit, base, lambda saved: export_model(saved, path, **options), caller.warn)
    return path


def _generate(
    caller: Caller,
    place: str,
    commit: int | None,
    base: str,
    may_differ: bool,
    prompt: str,
    max_tokens: int | None,
    sampling: Any,
) -> object:
    from orchestrator.artifacts.export.generation import load_model
    from orchestrator.artifacts.export.saved_model import with_saved_model
    from orchestrator.artifacts.export.trained_parts import accepting_changed_parts
    from sharding.model.sampling import Sampling

    with accepting_changed_parts(may_differ):
        model = with_saved_model(place, commit, base, load_model, caller.warn)
    return "".join(model.stream(prompt, max_tokens=max_tokens, sampling=Sampling(**sampling)))


def _versions(caller: Caller, run_id: str) -> object:
    return VERSIONS.require("tessera.versions")(run_id)


def _backup(caller: Caller, file: str) -> object:
    check_outside_job("file", file)
    return BACKUP.require("tessera.backup")(Path(file).expanduser())


def _restore(caller: Caller, file: str) -> object:
    return RESTORE.require("tessera.restore")(Path(file).expanduser())


JOBS: dict[str, Callable[..., object]] = {
    "load_config": _load_config,
    "plan": _plan,
    "export": _export,
    "generate": _generate,
    "versions": _versions,
    "backup": _backup,
    "restore": _restore,
}
"""The jobs that do not train."""


def _train(caller: Caller, request: Mapping[str, Any]) -> None:
    """Run one of the jobs that train: `simulate`, `train`, `reference` or `host`. Raises ValueError and RunError."""
    command = request["job"]
    settings = request["arguments"]
    options = settings.pop("options", None)
    run: Run
    if options:  # only `host` has them
        config, run = HOST.require("tessera.host")(options, warn=caller.warn, **settings)
    else:
        config = _config(caller, **settings, command=command)
        run = partial(runs.run, command)
    caller.send(callbacks=config.telemetry.callbacks)
    places = REPORT if command == "reference" else OF_A_RUN
    config = prepared(config, source_writer(command, config, caller.ray), places=places)
    if command == "train" and caller.ray and not config.ray.address:
        config = dataclasses.replace(config, ray=dataclasses.replace(config.ray, address=caller.ray["address"]))
    if not config.run_id and config.site.starts_all:
        # Choose an id here, since all calls in one Ray job would get the job's id. The random suffix tells apart the
        # trials of a sweep, which begin in the same second.
        config = dataclasses.replace(config, run_id=f"{run_name()}-{secrets.token_hex(2)}")
    width, height = request["terminal"] or (FILE_WIDTH, None)
    file = cast(IO[str], caller)
    is_quiet = not request["progress"]
    console = PlainConsole(
        file=file, force_terminal=bool(request["terminal"]), width=width, height=height, quiet=is_quiet
    )
    code = run(config, _command_line(command, **settings), console, caller.watcher)
    if code == 1:
        raise RunError(caller.watcher.failure)


def _command_line(command: str, path: str | None, layers: Sequence[Mapping[str, Any]], arguments: list[str]) -> str:
    """Return the command that does the same, for the report."""
    overrides = [
        f"{key}={value if isinstance(value, str) else json.dumps(value)}"
        for layer in layers
        for key, value in layer.items()
    ]
    return shlex.join(["tessera", command, *(["--config", path] if path else []), *overrides, *arguments])


def _named_paths(arguments: Mapping[str, Any]) -> Iterator[str]:
    """Yield the paths in a call's arguments and settings."""
    yield from (arguments[name] for name in PATHS if arguments.get(name))
    yield from paths_in_sources(arguments.get("path"), arguments.get("arguments", ()), arguments.get("layers", ()))


def main() -> None:
    """Do the job of the request, and answer with its value or its error."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a caller that ignores SIGINT passes that on to us
    prepare_own_process()
    channel = socket.socket(fileno=int(sys.argv[1]))
    request = json.loads(Path(sys.argv[2]).read_bytes())
    channel.set_inheritable(False)
    channel.setblocking(True)
    job = request["job"]
    caller = Caller(channel, in_lockstep=job == "reference", ray=request["ray"])
    arguments = request["arguments"]
    try:
        arguments |= {name: without_file_url(arguments[name], name) for name in PATHS if arguments.get(name)}
        if job in JOBS:
            caller.answer(value=JOBS[job](caller, **arguments))
        else:
            _train(caller, request)
            caller.answer(value=None)
    except StartAgainError:
        caller.answer(starts_again=True)
    except KeyboardInterrupt:
        caller.answer(error="RunError", message="The run was stopped before it began.", traceback="")
    except Exception as error:
        # `problem` words an error that the user can fix, and returns None for any other.
        sentence = str(error) if isinstance(error, RunError) else problem(error)
        kind = "ConfigError" if isinstance(error, ValueError) else "RunError"
        kind = "CheckpointError" if job in ("export", "generate") else kind
        if sentence is None:  # a bug, here or in a custom part
            caller.answer(error="RunError", message=reason(error), traceback=traceback.format_exc())
        else:
            sentence = with_upload_hint(sentence, error, _named_paths(arguments))
            caller.answer(error=kind, message=sentence, traceback=part_traceback(error))
    folder = Path(sys.argv[2]).parent
    if caller.is_gone and folder.name.startswith(FOLDER_PREFIX):  # the caller would have deleted it
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
