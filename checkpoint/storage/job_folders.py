"""The folders into which Ray unpacks the files of a job.

All users of the node can read them, each upload gets a new one, and Ray deletes it after the job.
"""

from __future__ import annotations

from pathlib import Path

JOB_FILES = "runtime_resources"
"""An upload is in `runtime_resources/working_dir_files/NAME`, or beside that for `py_modules`."""


def upload_root(path: str | Path) -> Path | None:
    """Return the folder of the upload that an absolute path is in; None if it is in no job's files."""
    if JOB_FILES not in str(path):  # it is asked for each file of a corpus
        return None
    parts = Path(path).parts
    return Path(*parts[: parts.index(JOB_FILES) + 3]) if JOB_FILES in parts else None
