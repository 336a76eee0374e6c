"""`follow_job` against a mock head behind a proxy that wants a header. The job's log never says anything."""

import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from unittest import mock

import pytest
import ray

from orchestrator.run.cluster import follow_job

pytestmark = pytest.mark.slow
HEADERS = '{"X-Key": "open"}'
SILENT_LOG = "import signal, sys; sys.argv[1] == 'logs' and signal.pause()"


@pytest.fixture
def head(monkeypatch):
    ended = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            answer = {"version": "4", "ray_version": ray.__version__}
            if "/jobs/" in self.path:
                if (status := server.statuses.pop(0)) is None:  # it has lost power
                    ended.wait()
                    return
                answer = {"type": "SUBMISSION", "entrypoint": "true", "status": status}
            self.send_response(200 if self.headers["X-Key"] == "open" else 407)
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())

        def log_message(self, *arguments):
            pass

    monkeypatch.setattr(follow_job, "RAY_JOB", (sys.executable, "-c", SILENT_LOG))
    monkeypatch.setattr(follow_job, "PAUSE_S", 0.0)
    monkeypatch.setattr(follow_job, "LAST_LINES_S", 0.0)
    monkeypatch.setattr(follow_job, "MOST_SILENT", 2)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.address = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        ended.set()
        server.shutdown()


@pytest.mark.parametrize(("end", "code"), [("SUCCEEDED", 0), ("FAILED", 1)])
def test_status_and_log_get_the_options_and_a_silent_log_hides_no_end(head, end, code):
    from ray import job_submission

    head.statuses = ["RUNNING", "RUNNING", end]
    options = ["--address", head.address, "--headers", HEADERS, "--verify=False"]
    with (
        mock.patch.object(follow_job.subprocess, "Popen", wraps=follow_job.subprocess.Popen) as started,
        mock.patch.object(job_submission, "JobSubmissionClient", wraps=job_submission.JobSubmissionClient) as client,
    ):
        assert follow_job.main([*options, "--", "train", "--verify", "other"]) == code
    (log,) = [call.args[0] for call in started.call_args_list if "logs" in call.args[0]]
    assert log[-2:] == [f"--headers={HEADERS}", "--verify=False"]
    assert client.call_args.kwargs["verify"] is False
    assert not head.statuses


def test_rays_variable_gives_the_headers_too(head, monkeypatch):
    monkeypatch.setenv("RAY_JOB_HEADERS", HEADERS)
    head.statuses = ["STOPPED"]
    assert follow_job.main(["--address", head.address, "--", "train"]) == 0


def test_a_head_that_answers_nothing_counts_as_lost(head, monkeypatch, capsys):
    monkeypatch.setattr(follow_job, "ANSWER_S", 0.2)
    head.statuses = [None, None]
    assert follow_job.main(["--address", head.address, "--headers", HEADERS, "--", "train"]) == 1
    assert capsys.readouterr().err.count("has not answered") == 2
