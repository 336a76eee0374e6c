"""Keeps the tasks of a job array from sharing a run or a ticket. They all get the same arguments.

A task keeps what it has claimed while it waits in the queue, which a lock would not do.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Mapping, Sequence
from pathlib import Path

from actors.participant.storage.state_dir import state_folder
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.run.local.run_claim import claim_name
from orchestrator.run.local.shared_home import in_turn
from orchestrator.slurm.job import SlurmError, job_fields, job_id, job_name, node_count

IN_QUEUE = ("PENDING", "CONFIGURING", "RUNNING", "SUSPENDED", "COMPLETING", "REQUEUED", "REQUEUE_HOLD")


def claim_run(config: RunConfig, fields: Mapping[str, str]) -> None:
    """Raise ConfigError if another task of this job's array has the same run id. `fields` are this job's."""
    if "ArrayJobId" not in fields or not config.run_id:
        return
    if other := _claim(fields["ArrayJobId"], f"run {claim_name(config)}"):
        raise ConfigError(
            f"Task {other} of this array has run_id={config.run_id} too. Leave run_id out, or put "
            "$SLURM_ARRAY_TASK_ID into it in the script's last line."
        )


def claim_tickets(tickets: Sequence[str], fields: Mapping[str, str]) -> list[str]:
    """Return the tickets for this job's nodes: in an array, the first that no other task has. Raises ConfigError."""
    if "ArrayJobId" not in fields or not tickets:
        return list(tickets)
    count = node_count()
    groups = [list(tickets[first : first + count]) for first in range(0, len(tickets) - count + 1, count)]
    # A task that comes back keeps its seats, even if earlier ones have become free.
    groups.sort(key=lambda group: _holder(fields["ArrayJobId"], group[0]) != job_id())
    for group in groups:
        if not _claim(fields["ArrayJobId"], group[0]):
            return group
    raise ConfigError(
        f"No {'ticket is' if count == 1 else f'{count} tickets are'} left for task {job_name(fields)}. A ticket is one "
        "seat, so the file of --ticket-file needs one for each node of each task of the array."
    )


def _claim(array: str, what: str) -> str:
    """Claim something for this job. Return the name of the task that has it instead, or else an empty text."""
    note = _note(array, what)
    with contextlib.suppress(OSError):  # the run says what is wrong with the state directory
        note.parent.mkdir(parents=True, exist_ok=True)
        with in_turn(note.with_suffix(".turn")):
            holder = _holder(array, what)
            if holder not in ("", job_id()) and (name := name_if_in_queue(holder)):
                return name
            note.write_text(job_id())
    return ""


def _note(array: str, what: str) -> Path:
    return state_folder() / "slurm" / f"array-{array}" / hashlib.blake2b(what.encode(), digest_size=8).hexdigest()


def _holder(array: str, what: str) -> str:
    with contextlib.suppress(OSError):
        return _note(array, what).read_text()
    return ""


def name_if_in_queue(number: str) -> str:
    """Return the name of a job, or an empty text if Slurm says that it has ended."""
    try:
        fields = job_fields(number)
    except SlurmError as error:  # Slurm forgets a job some minutes after its end
        return "" if "Invalid job id" in str(error) else number
    return job_name(fields) if fields.get("JobState") in IN_QUEUE else ""
