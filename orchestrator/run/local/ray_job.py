"""The Ray job that this process belongs to, if `ray job submit` started it."""

from __future__ import annotations

import json
import os
import re

from checkpoint.storage.user_folders import MAX_NAME

DESCRIPTION = "RAY_JOB_CONFIG_JSON_ENV_VAR"
"""Variable in which Ray's job server describes the job to its driver."""
GRACE = "RAY_JOB_STOP_WAIT_TIME_S"
"""Variable with the seconds between SIGTERM and SIGKILL of `ray job stop`."""
DEFAULT_GRACE_S = 3.0


def stop_grace_s() -> float:
    """Return how long this process lives after `ray job stop`."""
    try:
        return float(os.environ.get(GRACE, DEFAULT_GRACE_S))
    except ValueError:
        return DEFAULT_GRACE_S


def submission_id() -> str:
    """Return the submission id of this Ray job; empty if this process belongs to no job."""
    try:
        return str(json.loads(os.environ[DESCRIPTION])["metadata"]["job_submission_id"])
    except KeyError, ValueError, TypeError:
        return ""


def job_run_id() -> str:
    """Return the submission id as a run id, so that run and job have one name in the Ray dashboard.

    Characters that a run id cannot have become hyphens.
    """
    return re.sub(r"[^A-Za-z0-9._-]+", "-", submission_id()).lstrip("._-")[:MAX_NAME]
