"""A newcomer takes the kernels that the run has compiled."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from actors.shards import kernel_files, process
from actors.shards.kernel_files import KernelFiles
from actors.steps.shared.arrays import KeptGradient
from actors.steps.shared.effects import ApplyUpdate
from orchestrator.run.elastic.newcomers import kernel_donors
from orchestrator.run.participants import launcher
from sharding.local_config import LocalConfig
from sharding.model import kernel_cache
from tests.worlds.runtime.numpy_model import base_spec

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


def test_a_shard_offers_its_kernels_once_they_are_complete(tmp_path, monkeypatch):
    monkeypatch.setattr(process, "prepare_environment", lambda: None)
    monkeypatch.setattr(kernel_cache, "used_kernels", used := Mock(return_value=b"kernels"))
    spec = replace(base_spec(1, 1).serving(0), folder=str(tmp_path), is_supervised=True)
    shard = process.ShardProcess(replace(spec, local=LocalConfig(device="cpu", compile=True)), 0, "", Mock())
    shard._shard = Mock()
    shard._engine = Mock()
    offered = []
    for step, is_done in enumerate([False, True, True]):
        shard._engine.compilation.is_done = is_done
        shard.execute(ApplyUpdate(step, KeptGradient(1, 1.0), 1.0))
        offered.append(KernelFiles(str(tmp_path)).offered())
    assert offered == [b"", b"kernels", b"kernels"] and used.call_count == 1


def test_the_driver_passes_on_the_kernels_of_each_kind_of_stage_before_the_start(monkeypatch):
    for name in ("Owner", "owner_folder", "cluster_group"):
        monkeypatch.setattr(launcher, name, Mock())
    monkeypatch.setattr(launcher.ray, "get", lambda call, timeout: ("peer", b"key", False))
    monkeypatch.setattr(launcher, "answers_in_time", lambda calls, timeout_s: calls)
    guides = {Mock(): stage for stage in (1, 0, 0, 2, 3, 4, 4)}
    for place, guide in enumerate(guides):
        guide.actor.compiled_kernels.remote.return_value = place
    newcomer = Mock()
    launcher.start_newcomer(Mock(), newcomer, list(guides), kernel_donors(guides))
    calls = newcomer.actor.mock_calls
    assert [call[0] for call in calls] == ["open.remote", "listen.remote", "take_kernels.remote", "start.remote"]
    assert calls[2].args == (1, 3, 5)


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
