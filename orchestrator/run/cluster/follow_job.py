"""Submits a job to Ray, and follows it to its real end.

    python -m orchestrator.run.cluster.follow_job [OPTIONS OF ray job submit] -- COMMAND

`ray job submit` exits with 0 when its log breaks off, although the job still runs. This exits with 0 only once the job
has succeeded or was stopped, so that a loop or a Kubernetes Job can submit it again in every other case.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Sequence

PAUSE_S = 10.0
MOST_SILENT = 30
"""After this many questions in a row without an answer, the head counts as lost."""


def follow(status: Callable[[], str], show_log: Callable[[], object], pause_s: float = PAUSE_S) -> int:
    """Return the exit code for a job that was submitted."""
    silent = 0
    while silent < MOST_SILENT:
        try:
            found = status()
        except (OSError, RuntimeError) as error:
            sys.stderr.write(f"The job's status is not known: {error}\n")
            silent += 1
        else:
            if found in ("SUCCEEDED", "STOPPED", "FAILED"):
                return int(found == "FAILED")
            silent = 0
            show_log()
        time.sleep(pause_s)
    return 1


def main(arguments: Sequence[str]) -> int:
    """Take the arguments of `ray job submit`, but for `--submission-id`."""
    from ray.job_submission import JobSubmissionClient

    parser = argparse.ArgumentParser(usage=__doc__, allow_abbrev=False)
    parser.add_argument("--address")
    address = parser.parse_known_args(arguments)[0].address
    job = f"tessera-{uuid.uuid4().hex[:12]}"
    ray_job = [sys.executable, "-m", "ray.scripts.scripts", "job"]
    if code := subprocess.call([*ray_job, "submit", "--no-wait", "--submission-id", job, *arguments]):
        return code
    log = [*ray_job, "logs", "--follow", job, *(["--address", address] if address else [])]
    subprocess.call(log)
    return follow(lambda: JobSubmissionClient(address).get_job_status(job).value, lambda: subprocess.call(log))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
