"""The folders into which Ray unpacks the files of a job.

Callers check whether a path is in such a folder, because it is neither private nor lasting: all users of the node can
read it, each upload gets a new one, and Ray deletes it after the job.
"""

from __future__ import annotations

from pathlib import Path

JOB_FILES = "runtime_resources"
"""An upload is in `runtime_resources/working_dir_files/NAME`, or beside that for `py_modules`."""


def upload_root(path: str | Path) -> Path | None:
    """Return the folder of the upload that an absolute path is in; None if it is in no job's files."""
    if JOB_FILES not in str(path):  # a fast path, since this is called for each file of a corpus
        return None
    parts = Path(path).parts
    return Path(*parts[: parts.index(JOB_FILES) + 3]) if JOB_FILES in parts else None
