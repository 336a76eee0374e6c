"""What `tessera status` says of a club with several cuts: which labs train, and why another one does not."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from pathlib import Path

from actors.participant.storage.state_dir import joined_folders
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.run.local.join_lock import running_join
from orchestrator.telemetry.incidents.incident import all_names

_FILE = "switching.status"


def labs_sentence(training: Collection[str], present: Collection[str], labs: Collection[str]) -> str:
    """Return which labs have the present cut, and why each other one has no part in it."""
    sentences = [f"The present cut has {all_names(sorted(training))}."]
    if absent := sorted(set(labs).difference(present)):
        sentences.append(f"No job of {all_names(absent)} answers.")
    if waiting := sorted(set(labs).intersection(present).difference(training)):
        sentences.append(f"The labs take {all_names(waiting)} in as soon as a cut with more labs pays.")
    return " ".join(sentences)


def store_sentence(folder: Path, sentence: str) -> None:
    """Leave it for `status_lines`. A full disk only leaves an earlier one."""
    with contextlib.suppress(OSError), atomic_write(folder / _FILE) as file:
        file.write(sentence.encode())


def status_lines(run_id: str) -> list[str]:
    """Return the sentence of this lab's running command; nothing if it has none, or its club has one cut."""
    for folder in joined_folders(run_id):
        with contextlib.suppress(OSError, ValueError):
            if (folder / _FILE).exists() and running_join(folder) is not None:
                return [(folder / _FILE).read_text()]
    return []
