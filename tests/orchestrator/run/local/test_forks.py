"""A forked worker behaves as the process that it stands for."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import psutil
import pytest

from actors.shards.forking import HUGE_PAGES, huge_page_environment
from orchestrator.run.local import fork_client
from orchestrator.run.local.fork_server import listen

SERVER = """
import socket, sys
from orchestrator.run.local.fork_server import preload, run_file, serve
preload(["colorsys"])
if request := serve(socket.socket(fileno=int(sys.argv[1]))):
    run_file(request)
"""
WORKER = """
import json, os, sys
print(json.dumps([os.getpid(), "colorsys" in sys.modules, sys.argv, os.environ["WORD"], os.getcwd()]), flush=True)
sys.exit(int(os.read(0, 1)))
"""


@pytest.fixture
def server(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("setup.py", "worker.py"):
        (tmp_path / name).write_text(WORKER)
    with listen("shard") as listener:
        command = [sys.executable, "-c", SERVER, str(listener.fileno())]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()])
    with process:
        yield process


def client(**variables):
    context = {"command_prefix": [], "env_vars": {"TESSERA_WORKER_KIND": "shard", **variables}}
    arguments = [
        ".",
        "setup.py",
        "worker.py",
        "--port=1",
        fork_client.CONTEXT + json.dumps(context),
        "--language=PYTHON",
    ]
    command = [sys.executable, "-I", "-S", fork_client.__file__, *arguments]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=os.environ | {"WORD": "hello"})


@pytest.mark.parametrize("server_lives", [True, False])
def test_a_worker_has_the_arguments_streams_and_exit_code_of_its_client(server, server_lives, tmp_path):
    if not server_lives:
        server.kill()
    with client() as process:
        _, *seen = json.loads(process.communicate(b"7")[0])
    assert seen == [server_lives, ["worker.py", "--port=1"], "hello", str(tmp_path)]
    assert process.returncode == 7


def test_ray_sets_up_a_worker_with_another_runtime_environment(server):
    with client(PYTHONPATH="elsewhere") as process:
        _, is_forked, arguments, *_ = json.loads(process.communicate(b"0")[0])
    assert not is_forked and arguments[:2] == ["setup.py", "worker.py"] and "elsewhere" in arguments[3]


@pytest.mark.parametrize("ended", ["client", "fork", "server"])
def test_a_fork_and_its_client_end_together(server, ended):
    with client() as process:
        fork = psutil.Process(json.loads(process.stdout.readline())[0])
        {"client": process.kill, "fork": fork.kill, "server": server.stdin.close}[ended]()
        fork.wait(600)
        assert process.wait(600) == (-9 if ended == "client" else 137)


@pytest.mark.parametrize(
    ("library", "variable"),
    [(("glibc", "2.35"), "GLIBC_TUNABLES"), (("glibc", "2.9"), HUGE_PAGES), (("", ""), HUGE_PAGES)],
)
def test_torch_asks_for_huge_pages_only_where_the_c_library_cannot(library, variable, monkeypatch):
    monkeypatch.setattr("platform.libc_ver", lambda: library)
    assert list(huge_page_environment()) == [variable]
