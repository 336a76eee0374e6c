"""A newcomer takes the kernels that the run has compiled."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from actors.shards import kernel_files
from actors.shards.kernel_files import KernelFiles

COMPILE = """
import json, sys, torch
from actors.shards.kernel_files import KernelFiles
from sharding.model.fusions import Fusions
from sharding.model.kernel_cache import add_kernels, used_kernels
files = KernelFiles(sys.argv[1])
add_kernels(files.taken())
Fusions().swiglu(torch.ones(1, 4, 8), torch.ones(1, 4, 8))
files.offer(used_kernels())
counters = torch._dynamo.utils.counters["inductor"]
print(json.dumps([counters["fxgraph_cache_hit"], counters["fxgraph_cache_miss"]]))
"""


def test_what_is_empty_repeated_or_too_large_is_not_kept(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(kernel_files, "MAX_BYTES", 5)
    files = KernelFiles(str(tmp_path))
    assert (files.offered(), files.taken()) == (b"", ())
    files.take([b"", b"first", b"first", b"too large", b"last"])
    assert [Path(path).read_bytes() for path in files.taken()] == [b"first", b"last"]
    assert "too large" in caplog.text


def test_a_disk_that_fails_costs_only_the_kernels(tmp_path, caplog):
    files = KernelFiles(str(tmp_path / "gone"))
    files.offer(b"kernels")
    assert files.offered() == b"" and "cannot be passed on" in caplog.text


def hits_and_misses(folder):
    """Compile one kernel in a new process, whose cache is in this folder."""
    environment = os.environ | {"TORCHINDUCTOR_CACHE_DIR": str(folder / "cache"), "TORCHINDUCTOR_COMPILE_THREADS": "1"}
    command = [sys.executable, "-c", COMPILE, str(folder)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.slow
@pytest.mark.large
def test_a_process_with_an_empty_cache_finds_what_another_has_compiled(tmp_path_factory):
    donor, newcomer = tmp_path_factory.mktemp("donor"), tmp_path_factory.mktemp("newcomer")
    assert hits_and_misses(donor) == [0, 1]
    KernelFiles(str(newcomer)).take([b"damaged", KernelFiles(str(donor)).offered()])
    assert hits_and_misses(newcomer) == [1, 0]
    assert KernelFiles(str(newcomer)).offered(), "it passes them on in turn"
