"""Submits a job to Ray, and follows it to its real end.

    python -m orchestrator.run.cluster.follow_job [OPTIONS OF ray job submit] -- COMMAND

`ray job submit` exits with 0 when its log breaks off, although the job still runs. This exits with 0 only once the job
has succeeded or was stopped, so that a loop or a Kubernetes Job can submit it again in every other case.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import Future

RAY_JOB = (sys.executable, "-m", "ray.scripts.scripts", "job")
PAUSE_S = 10.0
MOST_SILENT = 30
"""After this many questions in a row without an answer, the head counts as lost."""
ANSWER_S = 20.0
"""The timeout of a status request. Ray's client has none, and a head that loses power closes no connection."""
SUBMIT_S = 3600.0
"""The timeout of the submission, which may upload a working directory."""
LAST_LINES_S = 20.0
"""Once the job has ended, its log has this long to show the rest."""


def follow(status: Callable[[], str], show_log: Callable[[], object], pause_s: float = PAUSE_S) -> int:
    """Return the exit code for a job that was submitted. `show_log` is called while it runs, and must not block."""
    unanswered = 0
    while unanswered < MOST_SILENT:
        try:
            job_status = status()
        except (OSError, RuntimeError) as error:
            sys.stderr.write(f"The job's status is not known: {error}\n")
            unanswered += 1
        else:
            if job_status in ("SUCCEEDED", "STOPPED", "FAILED"):
                return int(job_status == "FAILED")
            unanswered = 0
            show_log()
        time.sleep(pause_s)
    return 1


class _Log:
    """Shows a job's log beside the questions for its status. The log's connection may go silent for ever."""

    def __init__(self, command: Sequence[str]) -> None:
        self._command = command
        self._process: subprocess.Popen[bytes] | None = None

    def show(self) -> None:
        """Follow the log, unless that is under way."""
        if self._process is None or self._process.poll() is not None:
            self._process = subprocess.Popen(self._command, env=os.environ | {"PYTHONUNBUFFERED": "1"})

    def close(self, wait_s: float = 0.0) -> None:
        """Kill the process that follows the log, unless it ends by itself within `wait_s`."""
        if self._process is None:
            return
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(wait_s)
        self._process.kill()
        self._process.wait()


def _status(job: str, options: argparse.Namespace) -> str:
    """Fetch the job's status as Ray's commands do. Raises OSError or RuntimeError, at the latest after `ANSWER_S`."""
    from ray.job_submission import JobSubmissionClient

    headers = os.environ.get("RAY_JOB_HEADERS") if options.headers is None else options.headers
    verify = options.verify or "true"
    verify = {"true": True, "1": True, "false": False, "0": False}.get(verify.lower(), verify)
    answer: Future[str] = Future()

    def ask() -> None:
        try:
            client = JobSubmissionClient(options.address, headers=json.loads(headers or "null"), verify=verify)
            answer.set_result(client.get_job_status(job).value)
        except Exception as error:  # a proxy may answer anything while the head is away
            answer.set_exception(RuntimeError(f"{type(error).__name__}: {error}"))

    threading.Thread(target=ask, daemon=True).start()  # an executor would wait for it at the exit
    try:
        return answer.result(ANSWER_S)
    except TimeoutError:
        raise TimeoutError(f"the head has not answered within {ANSWER_S:.0f} s") from None


def main(arguments: Sequence[str]) -> int:
    """Submit and follow a job, and return the exit code. Takes `ray job submit`'s arguments but `--submission-id`."""
    parser = argparse.ArgumentParser(usage=__doc__, allow_abbrev=False)
    for name in ("--address", "--headers", "--verify"):
        parser.add_argument(name)
    options = parser.parse_known_args(arguments)[0]
    connection = [f"--{name}={value}" for name, value in vars(options).items() if value is not None]
    job = f"tessera-{uuid.uuid4().hex[:12]}"
    submit = [*RAY_JOB, "submit", "--no-wait", "--submission-id", job, *arguments]
    try:
        if code := subprocess.call(submit, timeout=SUBMIT_S):
            return code
    except subprocess.TimeoutExpired:
        sys.stderr.write(f"The head has not accepted the job within {SUBMIT_S:.0f} s.\n")
        return 1
    log = _Log([*RAY_JOB, "logs", "--follow", job, *connection])

    def status() -> str:
        try:
            return _status(job, options)
        except TimeoutError:
            log.close()  # its connection may be dead too, and it is opened again when the head answers
            raise

    try:
        log.show()
        code = follow(status, log.show, PAUSE_S)
        log.close(LAST_LINES_S)
    finally:
        log.close()
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
