"""Services that differ from Amazon's, and how a guest learns where the run's is."""

from __future__ import annotations

import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest import mock

import pytest

from actors.limits.upload_meter import UploadMeter
from checkpoint.storage.s3 import S3Service, client_options
from checkpoint.storage.store import Store

RUNS = S3Service("http://127.0.0.1:9", "auto")


@pytest.fixture(autouse=True)
def machine(tmp_path):
    variables = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    variables |= {"AWS_ACCESS_KEY_ID": "nobody", "AWS_SECRET_ACCESS_KEY": "nothing"}
    with mock.patch.dict(os.environ, variables, clear=True, AWS_CONFIG_FILE=str(tmp_path / "config")):
        yield


class WithoutConditions(BaseHTTPRequestHandler):
    """Has no files, refuses conditional writes as B2 does, and fails the second write once."""

    def do_PUT(self):
        self.server.puts.append((self.headers, self.rfile.read(int(self.headers["Content-Length"]))))
        if "If-None-Match" in self.headers:
            self.answer(501, b"<Error><Code>NotImplemented</Code><Message>no</Message></Error>")
        else:
            self.answer(503 if len(self.server.puts) == 2 else 200)

    def do_HEAD(self):
        self.answer(404)

    def do_GET(self):
        self.answer(200, b"<ListBucketResult><KeyCount>0</KeyCount></ListBucketResult>")

    def answer(self, status, body=b""):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    protocol_version = "HTTP/1.1"


@pytest.mark.slow
def test_a_refused_condition_is_not_sent_again_and_repeated_requests_are_counted(tmp_path):
    meter = UploadMeter(tmp_path / "count", 0)
    with HTTPServer(("127.0.0.1", 0), WithoutConditions) as server:
        server.puts = []
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        S3Service(f"http://127.0.0.1:{server.server_port}", "auto").adopt()
        try:
            assert client_options()["endpoint_url"].startswith("http://127.0.0.1:")
            for name in "abc":
                Store.open("s3://bucket/run", meter=meter).create(name, name.encode())
        finally:
            server.shutdown()
    assert [body for _, body in server.puts] == [b"a", b"a", b"a", b"b", b"c"] and meter.total() == 5
    assert not [name for headers, _ in server.puts for name in headers if "checksum" in name.lower()]
    assert "/auto/s3/" in server.puts[0][0]["Authorization"]


def test_a_machine_takes_the_service_of_the_run_unless_it_has_named_one(tmp_path):
    (tmp_path / "config").write_text("[default]\nregion = home\nendpoint_url = http://127.0.0.1:7\n")
    RUNS.adopt()
    assert S3Service.configured() == S3Service("http://127.0.0.1:7", "home")
    (tmp_path / "config").write_text("[default]\nregion = eu-west-1\n")
    assert client_options() == {}
    RUNS.adopt()
    assert S3Service.configured() == RUNS


@pytest.mark.parametrize("endpoint", ["https://me:secret@localhost", "file:///x", "http://localhost/?key=1", "a\0"])
def test_only_a_plain_endpoint_is_passed_on_or_taken(endpoint):
    S3Service(endpoint, "no region").adopt()
    assert S3Service(endpoint, "no region").shareable() == S3Service.configured() == S3Service()
