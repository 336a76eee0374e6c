"""Notes from which `tessera status` on a login node says for whom a job waits, also while that is in the queue."""

from __future__ import annotations

import contextlib
from pathlib import Path

from actors.participant.storage.state_dir import state_folder
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.slurm.array_tasks import name_if_in_queue
from orchestrator.slurm.job import job_id


def note_wait(run_id: str, sentence: str) -> None:
    """Store what this job waits for. An empty sentence deletes the note."""
    note = _folder() / job_id()
    with contextlib.suppress(OSError):  # the job's log has it, too
        if not sentence:
            note.unlink()
            return
        note.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(note) as file:
            file.write(f"{run_id}\n{sentence}".encode())


def waiting_jobs(run_id: str) -> list[str]:
    """Return the sentences of a run's jobs, or of all for an empty id. It deletes those of jobs that have ended."""
    sentences = []
    for note in sorted(_folder().glob("[0-9]*")):
        with contextlib.suppress(OSError, ValueError):
            noted_run, _, sentence = note.read_text(encoding="utf-8").partition("\n")
            if run_id not in ("", noted_run):
                continue
            if name_if_in_queue(note.name):
                sentences.append(sentence)
            else:
                note.unlink()
    return sentences


def _folder() -> Path:
    return state_folder() / "slurm" / "waiting"
