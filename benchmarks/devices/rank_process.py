"""One local rank in its own process, as a ShardActor has it, and the caller's end of several of them.

    python -m benchmarks.devices.rank_process TASK RANK SETTINGS

The process builds what `tasks.py` names, and then does one round for each line that it reads. It answers with one line
of JSON. So the ranks of two layouts can take turns, and a busy machine slows both alike.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Callable, Mapping
from dataclasses import asdict
from pathlib import Path
from types import TracebackType
from typing import Any

from benchmarks.devices.rank_settings import RankSettings
from sharding.config import ModelConfig
from sharding.local_config import LocalConfig


class Ranks:
    """The processes of one participant's local ranks. A context manager, which ends them.

    Args:
        task: a function of `tasks.py`.
        settings: for all ranks.
        environment: further environment variables.
    """

    def __init__(self, task: str, settings: RankSettings, environment: Mapping[str, str] | None = None) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="tessera-ranks-")
        given = json.dumps(asdict(settings) | {"rendezvous": str(Path(self._folder.name) / "meeting")})
        self._processes = [
            subprocess.Popen(
                [sys.executable, "-m", __spec__.name, task, str(rank), given],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env={**os.environ, **(environment or {})},
                text=True,
            )
            for rank in range(settings.local.world_size)
        ]
        try:
            self.built = self._answers()
            """What each rank said when it was ready."""
        except BaseException:
            self._end()
            raise

    def round(self) -> list[dict[str, Any]]:
        """Let all ranks do one round at the same time; return their answers."""
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.write("\n")
            process.stdin.flush()
        return self._answers()

    def _answers(self) -> list[dict[str, Any]]:
        answers = []
        for process in self._processes:
            assert process.stdout is not None
            line = next((line for line in process.stdout if line.startswith("{")), None)
            if line is None:
                raise SystemExit("a rank of the benchmark failed; its error is above")
            answers.append(json.loads(line))
        return answers

    def __enter__(self) -> Ranks:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._end()

    def _end(self) -> None:
        for process in self._processes:
            process.kill()
        for process in self._processes:
            process.communicate()
        self._folder.cleanup()


def main(arguments: list[str]) -> None:
    """Build a task, then do a round for each line."""
    task, rank, text = arguments
    given = json.loads(text)
    settings = RankSettings(**given | {"model": ModelConfig(**given["model"]), "local": LocalConfig(**given["local"])})
    warnings.simplefilter("ignore", FutureWarning)  # torch's, about DeepSpeed's calls
    if settings.pretended:
        from benchmarks.devices.pretended_gpu import pretend

        pretend()
    from benchmarks.devices import tasks

    run: Callable[[], dict[str, Any]] = getattr(tasks, task)(settings, int(rank))
    _say({})
    for _ in sys.stdin:
        _say(run())
    os._exit(0)  # threads of torch can abort the interpreter when it exits normally


def _say(answer: dict[str, Any]) -> None:
    sys.stdout.write("\n" + json.dumps(answer) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main(sys.argv[1:])
